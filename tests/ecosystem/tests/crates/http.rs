//! An axum server and a hyper client.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::routing::post;
use axum::serve::Listener;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper_util::rt::TokioIo;
use rivven_sim::application::net::{TcpListener, TcpStream};
use rivven_sim::application::{Host, Resource, Simulation, World};
use tokio::time::{sleep, timeout};

use crate::{Outcome, assert_repeats};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Lets axum accept simulated connections.
struct Simulated(TcpListener);

impl Listener for Simulated {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        self.0.accept().await.expect("a simulated listener does not fail")
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

async fn serve(host: Host) -> Outcome {
    let routes = Router::new().route("/echo", post(async |body: Bytes| body));
    let listener = Simulated(TcpListener::bind("0.0.0.0:80").await?);
    Ok(axum::serve(listener, routes).with_graceful_shutdown(host.terminated()).await?)
}

/// Sends random bodies over one connection until it fails, and counts the responses.
async fn echo_over_one_connection(responses: &Resource<u64>) -> Outcome {
    let stream = timeout(TIMEOUT, TcpStream::connect("server:80")).await??;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    loop {
        let body = Bytes::from(uuid::Uuid::new_v4().to_string().repeat(rand::random_range(0..1000)));
        let request = Request::post("/echo").header("host", "server").body(Full::new(body.clone()))?;
        let response = timeout(TIMEOUT, sender.send_request(request)).await??;
        tracing::info!(date = ?response.headers()["date"]);
        assert_eq!(timeout(TIMEOUT, response.collect()).await??.to_bytes(), body);
        responses.update(|count| *count += 1);
        sleep(Duration::from_millis(200)).await;
    }
}

#[test]
fn axum_answers_hyper() {
    let simulation = Simulation::new(0).sometimes("deadline has elapsed").sometimes("connection refused");
    assert_repeats(simulation, async |world: World| {
        world.host("server", serve);
        let responses = world.resource("responses", 0);
        let count = responses.clone();
        world.host("client", async move |_: Host| echo_over_one_connection(&count).await);
        world.random_faults(Duration::from_secs(60)).await;
        let before = responses.inspect(|count| *count);
        responses.wait_for(|count| (*count > before).then_some(())).await;
        Ok(())
    });
}
