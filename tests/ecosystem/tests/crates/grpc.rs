//! A tonic server and a tonic client, which reconnects by itself.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::poll_fn;
use hyper_util::rt::TokioIo;
use rivven_sim::application::net::{TcpListener, TcpStream};
use rivven_sim::application::{Host, Resource, Simulation, World};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::sleep;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Server, Uri};
use tonic_health::ServingStatus;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::{Outcome, assert_repeats};

/// Lets tonic accept a simulated connection.
struct Accepted(TcpStream);

impl Connected for Accepted {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Serves the health of a service that changes twice per second.
async fn serve(_: Host) -> Outcome {
    let (reporter, service) = tonic_health::server::health_reporter();
    tokio::spawn(async move {
        for status in [ServingStatus::Serving, ServingStatus::NotServing].into_iter().cycle() {
            reporter.set_service_status("orders", status).await;
            sleep(Duration::from_millis(500)).await;
        }
    });
    let listener = TcpListener::bind("0.0.0.0:50051").await?;
    let incoming =
        poll_fn(move |cx| listener.poll_accept(cx).map_ok(|(stream, _)| Accepted(stream)).map(Some));
    Ok(Server::builder().add_service(service).serve_with_incoming(incoming).await?)
}

/// Makes a unary call, and then counts the messages of a stream until it fails.
async fn watch(client: &mut HealthClient<Channel>, changes: &Resource<u64>) -> Outcome {
    let request = HealthCheckRequest { service: "orders".to_owned() };
    client.check(request.clone()).await?;
    let mut stream = client.watch(request).await?.into_inner();
    while stream.message().await?.is_some() {
        changes.update(|count| *count += 1);
    }
    Ok(())
}

#[test]
fn tonic_streams_to_tonic() {
    assert_repeats(Simulation::new(0).sometimes("the call has failed"), async |world: World| {
        world.host("server", serve);
        let changes = world.resource("changes", 0);
        let count = changes.clone();
        world.host("client", async move |_: Host| {
            let connect = tower::service_fn(|uri: Uri| async move {
                let address = uri.authority().expect("the endpoint has one").as_str();
                TcpStream::connect(address).await.map(TokioIo::new)
            });
            // Without pings, a stream from a host that has lost power would wait forever.
            let channel = Endpoint::from_static("http://server:50051")
                .http2_keep_alive_interval(Duration::from_secs(5))
                .keep_alive_timeout(Duration::from_secs(5))
                .connect_with_connector_lazy(connect);
            let mut client = HealthClient::new(channel);
            loop {
                if let Err(error) = watch(&mut client, &count).await {
                    tracing::warn!("the call has failed: {error}");
                }
                sleep(Duration::from_millis(200)).await;
            }
        });
        world.random_faults(Duration::from_secs(60)).await;
        let before = changes.inspect(|count| *count);
        changes.wait_for(|count| (*count > before + 2).then_some(())).await;
        Ok(())
    });
}
