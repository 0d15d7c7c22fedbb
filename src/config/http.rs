//! The HTTP endpoint at `metrics_address`: metrics for Prometheus, and probes for supervisors such as Kubernetes.
//!
//! | path | answer |
//! |---|---|
//! | `/health` | 200 if the node answers within five seconds, else 503 |
//! | `/ready` | 200 if the node is [ready](Health::ready), else 503 with the reason |
//! | all others | the metrics, or 404 if the application has installed its own recorder |
//!
//! The endpoint runs on its own thread, so that its clients never delay the node. Each connection serves one request.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use socket2::Type;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use super::exporter::Exporter;
use crate::driver::{Handle, meter};
use crate::node::protocol::request::NodeRequest;
use crate::node::{Caller, Health};
use crate::quic::bind_socket;
use crate::quic::task::{boxed, spawn};

/// Maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 128;
/// Maximum number of open connections. Further ones wait.
const CONNECTIONS_MAX: usize = 32;
/// Maximum time for a request and its answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a node that does not answer counts as stuck.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after the system could not accept a connection, for example because the process has too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(200);
/// Content type of the metrics. Prometheus 3 fails a scrape without it.
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Content type of all other responses.
const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";

/// An endpoint that has bound its port, and does not [serve](Self::serve) requests yet.
pub(super) struct HttpEndpoint {
    pub(super) address: SocketAddr,
    listener: TcpListener,
    /// `None` if the application collects the metrics.
    exporter: Option<Exporter>,
}

impl HttpEndpoint {
    /// Listens, and collects the metrics of this process from now on, unless the application does.
    pub(super) fn bind(address: SocketAddr) -> io::Result<HttpEndpoint> {
        static EXPORTER: OnceLock<Option<Exporter>> = OnceLock::new();
        let socket = bind_socket(address, Type::STREAM)?;
        socket.listen(BACKLOG)?;
        let listener = TcpListener::from(socket);
        listener.set_nonblocking(true)?;
        let exporter = EXPORTER.get_or_init(Exporter::install).clone();
        // Registers the help texts of all metrics.
        meter::describe();
        Ok(HttpEndpoint { address, listener, exporter })
    }

    /// Answers requests about this node, on another thread.
    ///
    /// Awaiting the returned future stops the endpoint, and waits until its port is closed. Dropping the future stops it, too.
    pub(super) fn serve(self, node: Handle) -> io::Result<impl Future<Output = ()> + Send + use<>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        // Nothing is sent on these channels. Dropping the sender is the signal.
        let (stop_sender, stop_receiver) = oneshot::channel::<()>();
        let (exit_sender, exit_receiver) = oneshot::channel::<()>();
        runtime.spawn(boxed(async move {
            if let Err(error) = self.accept_connections(node).await {
                tracing::error!("the metrics endpoint has failed: {error}");
            }
        }));
        std::thread::Builder::new().name("rivven http".to_owned()).spawn(move || {
            let _ = runtime.block_on(stop_receiver);
            // This cancels the tasks, and so closes the port.
            drop(runtime);
            drop(exit_sender);
        })?;
        Ok(async move {
            drop(stop_sender);
            let _ = exit_receiver.await;
        })
    }

    async fn accept_connections(self, node: Handle) -> io::Result<()> {
        let listener = tokio::net::TcpListener::from_std(self.listener)?;
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            // The semaphore is never closed.
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return Ok(()) };
            let Ok((stream, _)) = listener.accept().await else {
                sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            let node = node.clone();
            let exporter = self.exporter.clone();
            spawn(async move {
                let service = service_fn(|request| respond(request, &node, exporter.as_ref()));
                let mut builder = http1::Builder::new();
                let connection = builder.keep_alive(false).serve_connection(TokioIo::new(stream), service);
                // A client that is too slow or has gone needs no answer.
                let _ = timeout(REQUEST_TIMEOUT, connection).await;
                drop(permit);
            });
        }
    }
}

async fn respond(
    request: Request<Incoming>,
    node: &Handle,
    exporter: Option<&Exporter>,
) -> Result<Response<Full<Bytes>>, !> {
    Ok(match (request.uri().path(), exporter) {
        ("/health", _) => probe_response(request_health(node).await.err()),
        ("/ready", _) => probe_response(check_ready(node).await.err()),
        (_, Some(exporter)) => text_response(StatusCode::OK, METRICS_CONTENT_TYPE, exporter.render()),
        (_, None) => {
            let text =
                "the application's own exporter has the metrics; this port serves /health and /ready\n";
            text_response(StatusCode::NOT_FOUND, TEXT_CONTENT_TYPE, text.to_owned())
        }
    })
}

/// Returns the response to a probe, which has succeeded if `failure_reason` is `None`.
fn probe_response(failure_reason: Option<String>) -> Response<Full<Bytes>> {
    match failure_reason {
        None => text_response(StatusCode::OK, TEXT_CONTENT_TYPE, "OK\n".to_owned()),
        Some(reason) => {
            text_response(StatusCode::SERVICE_UNAVAILABLE, TEXT_CONTENT_TYPE, format!("{reason}\n"))
        }
    }
}

fn text_response(status: StatusCode, content_type: &'static str, text: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(text.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Checks that the node is ready. The error is the text of the 503 response.
async fn check_ready(node: &Handle) -> Result<(), String> {
    let health = request_health(node).await?;
    health.ready.map_err(|reason| reason.to_string())
}

/// Asks the node for its health. The error is the text of the 503 response.
async fn request_health(node: &Handle) -> Result<Health, String> {
    match timeout(HEALTH_TIMEOUT, node.request(Caller::Operator, NodeRequest::Health.into())).await {
        Ok(reply) => {
            // A node that has stopped gives no reply.
            let health = reply.as_ref().and_then(Health::from_reply);
            health.ok_or_else(|| "the node has stopped".to_owned())
        }
        Err(_) => Err(format!("the node has not answered for {} s", HEALTH_TIMEOUT.as_secs())),
    }
}
