//! An HTTP service on axum that embeds a node. Run one process on each host of a cluster:
//!
//! `cargo run --example http_service -- rivven/node.yaml 127.0.0.1:8080`
//!
//! `POST /counters/apples` adds one, exactly once, on any node. `GET /counters/apples` reads the cache of the process.
//!
//! Create the directory `rivven` with `rivven-cluster init` or `join`. One process is elected to print a report each second.
//! SIGTERM and Ctrl-C shut a process down gracefully.
//!
//! Only `main` uses files, sockets and signals. sim/tests/simulator/application/examples.rs runs all the rest in the simulator.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::pin::pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use rivven_cluster::kv::WithMap;
use rivven_cluster::state_machine::{Context, Rules};
use rivven_cluster::{Client, ClientError, Lease, RaftNode, Replicated, StateMachine, Typed};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, oneshot};

const TTL: Duration = Duration::from_secs(10);
/// Time for which a shutdown waits for HTTP requests. It exceeds the timeout of the node's client.
const GRACE_PERIOD: Duration = Duration::from_secs(15);

/// The counters as text, which handlers read without a request to the node.
pub type Cache = Arc<RwLock<BTreeMap<String, String>>>;

#[derive(Clone, Deserialize, Serialize)]
struct Counters {
    totals: BTreeMap<String, u64>,
    /// This belongs to the process, so it is not part of a snapshot.
    #[serde(skip)]
    cache: Cache,
}

impl Replicated for Counters {
    type Command = String;
    type Answer = u64;
    type Query = ();
    type Reply = u64;

    fn rules() -> Rules {
        Rules::new("counters", 1..=1)
    }

    /// On a full disk, no counter is added.
    fn grows(&self, name: &String) -> bool {
        !self.totals.contains_key(name)
    }

    fn apply(&mut self, _context: &Context, name: String) -> u64 {
        let total = self.totals.entry(name.clone()).or_default();
        *total = total.saturating_add(1);
        self.cache.write().unwrap_or_else(PoisonError::into_inner).insert(name, total.to_string());
        *total
    }

    fn query(&self, (): ()) -> u64 {
        self.totals.values().fold(0, |sum, total| sum.saturating_add(*total))
    }

    fn restored(&mut self, previous: &mut Counters) {
        self.cache = Arc::clone(&previous.cache);
        let texts = self.totals.iter().map(|(name, total)| (name.clone(), total.to_string())).collect();
        *self.cache.write().unwrap_or_else(PoisonError::into_inner) = texts;
    }
}

struct Service {
    node: RaftNode,
    cache: Cache,
    lease: Mutex<Option<Lease>>,
}

impl Service {
    /// Returns the lease in whose session commands are applied exactly once. Replaces it if it was lost.
    async fn lease(&self) -> Result<Lease, ClientError> {
        let mut current = self.lease.lock().await;
        match current.as_ref().filter(|lease| lease.remaining().is_some()) {
            Some(lease) => Ok(lease.clone()),
            None => Ok(current.insert(self.node.client().lease(TTL).await?).clone()),
        }
    }
}

type Response = Result<String, (StatusCode, String)>;

async fn add(State(service): State<Arc<Service>>, Path(name): Path<String>) -> Response {
    let unavailable = |error: ClientError| (StatusCode::SERVICE_UNAVAILABLE, error.to_string());
    let lease = service.lease().await.map_err(unavailable)?;
    match lease.session().typed::<Counters>().apply_indexed(&name).await {
        Ok((index, total)) => {
            // The caller then finds its write in this cache. The write has succeeded even if the node is too far behind.
            let _ = service.node.client().wait_applied(index).await;
            Ok(total.to_string())
        }
        // The command may have been applied, so the caller must not simply send it again.
        Err(error @ (ClientError::Unknown(_) | ClientError::SessionExpired)) => {
            Err((StatusCode::GATEWAY_TIMEOUT, error.to_string()))
        }
        Err(error) => Err(unavailable(error)),
    }
}

async fn read(State(service): State<Arc<Service>>, Path(name): Path<String>) -> Response {
    let cache = service.cache.read().unwrap_or_else(PoisonError::into_inner);
    cache.get(&name).cloned().ok_or((StatusCode::NOT_FOUND, "no such counter".to_owned()))
}

/// Prints reports whenever this process is elected, until the node shuts down.
async fn report_while_elected(client: Client) {
    loop {
        let campaign = async { client.lease(TTL).await?.elect("reporter", "").await };
        match campaign.await {
            Ok(guard) => tokio::select! {
                biased;
                () = guard.lost() => {}
                () = report(&client, guard.token()) => {}
            },
            Err(ClientError::Closed) => return,
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
}

async fn report(client: &Client, token: u64) {
    loop {
        if let Ok(sum) = client.typed::<Counters>().query(&()).await {
            println!("report {token}: the sum is {sum}");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Returns the initial state of a node, which keeps this cache up to date.
pub fn state_machine(cache: &Cache) -> impl StateMachine + Send + use<> {
    WithMap::new(Typed::new(Counters { totals: BTreeMap::new(), cache: Arc::clone(cache) }))
}

/// Runs the service until it is `terminated`, or its node stops.
///
/// `serve` passes requests to the routes. When its receiver completes, it answers those that it has accepted, and returns.
pub async fn run(
    node: RaftNode,
    cache: Cache,
    serve: impl AsyncFnOnce(Router, oneshot::Receiver<()>) -> io::Result<()>,
    terminated: impl Future<Output = ()>,
) -> Result<(), Box<dyn Error>> {
    let service = Arc::new(Service { node, cache, lease: Mutex::default() });
    let mut stop = pin!(async {
        tokio::select! {
            biased;
            () = terminated => {}
            _ = service.node.stopped() => {}
        }
    });
    // The cache is complete once the node has caught up.
    let is_ready = tokio::select! {
        biased;
        () = &mut stop => false,
        ready = service.node.wait_ready() => ready.is_ok(),
    };
    let mut served = Ok(());
    if is_ready {
        tokio::spawn(report_while_elected(service.node.client().clone()));
        let routes =
            Router::new().route("/counters/{name}", get(read).post(add)).with_state(Arc::clone(&service));
        let (drain, drains) = oneshot::channel();
        // The node stops when the server has answered all requests that it has accepted. A stalled peer cannot prevent that.
        let grace_period = async {
            stop.await;
            let _ = drain.send(());
            tokio::time::sleep(GRACE_PERIOD).await;
        };
        tokio::select! {
            biased;
            () = grace_period => {}
            result = serve(routes, drains) => served = result,
        }
    }
    service.lease.lock().await.take();
    service.node.stop().await?;
    Ok(served?)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, config, address] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: http_service NODE_YAML HTTP_ADDRESS".into());
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let terminated = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    let serve = async |routes: Router, drains: oneshot::Receiver<()>| {
        let listener = TcpListener::bind(address).await?;
        println!("listening on {address}");
        axum::serve(listener, routes).with_graceful_shutdown(async { _ = drains.await }).await
    };
    let cache = Cache::default();
    let node = RaftNode::from_file(config, state_machine(&cache)).await?;
    run(node, cache, serve, terminated).await
}
