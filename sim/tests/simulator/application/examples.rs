//! The examples of the library under random faults. Each test calls the functions that the example's `main` calls.
#![expect(dead_code, reason = "no test calls the `main` of an example")]

#[path = "../../../../examples/http_service.rs"]
mod http_service;
#[path = "../../../../examples/jobs.rs"]
mod jobs;
#[path = "../../../../examples/one_active.rs"]
mod one_active;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;

use axum::Router;
use axum::serve::Listener;
use rivven_cluster::KeyValue;
use rivven_seeded_std::SeededStd as _;
use rivven_sim::application::net::{TcpListener, TcpStream};
use rivven_sim::application::{Host, Resource, Simulation, World};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{millis, seconds};

#[test]
fn one_instance_is_active_for_each_token_and_another_takes_over() {
    Simulation::new(3).run(async |world: World| {
        let storage = world.resource("storage", one_active::Storage::default());
        let remote = storage.clone();
        world.start(async move |host: Host| {
            let id = host.id();
            let node = host.node(KeyValue::default()).await?;
            let send = async |token, request| {
                let call = remote.call(move |storage| {
                    assert!(
                        token != storage.token || id == storage.writer,
                        "two instances share token {token}"
                    );
                    storage.execute(token, id, request)
                });
                call.await?
            };
            Ok(one_active::run(node, id, send, host.terminated()).await?)
        });

        let first = storage.wait_for(|storage| (storage.token > 0).then_some(storage.writer)).await;
        world.pause(first);
        storage.wait_for(|storage| (storage.writer != first).then_some(())).await;
        world.resume(first);
        world.random_faults(seconds(15)).await;

        let last = storage.inspect(|storage| *storage);
        world.restart(last.writer).await;
        storage.wait_for(|storage| (storage.token > last.token).then_some(())).await;
        Ok(())
    });
}

#[test]
fn every_job_is_done_although_workers_fail() {
    Simulation::new(3).run(async |world: World| {
        let done = world.resource("results", BTreeSet::new());
        let remote = done.clone();
        world.start(async move |host: Host| {
            let perform = async |task: String| {
                sleep(millis(host.random() % 2000)).await;
                !host.random().is_multiple_of(5) && remote.call(|done| done.insert(task)).await.is_ok()
            };
            Ok(jobs::run(host.node(jobs::state_machine()).await?, perform).await?)
        });

        let client = world.client();
        let tasks = BTreeSet::from_iter((0..30).map(|number| format!("task {number}")));
        for task in &tasks {
            jobs::submit(&client, task).await?;
        }
        world.random_faults(seconds(15)).await;
        jobs::wait_until_finished(&client).await;
        done.inspect(|done| assert_eq!(*done, tasks));
        Ok(())
    });
}

/// What the callers of the HTTP service have seen.
#[derive(Default)]
struct Callers {
    /// Number of requests that may have added one.
    added: u64,
    totals: BTreeSet<u64>,
    /// The latest total in the cache of each host.
    cached: BTreeMap<u64, u64>,
}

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

/// Sends a request to a host over HTTP, and returns the total in a successful response.
async fn request(host: u64, method: &str) -> Option<u64> {
    let exchange = async {
        let mut stream = TcpStream::connect(format!("node{host}:80")).await?;
        let head =
            format!("{method} /counters/apples HTTP/1.1\r\nhost: node{host}\r\nconnection: close\r\n\r\n");
        stream.write_all(head.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        io::Result::Ok(response)
    };
    let response = timeout(seconds(5), exchange).await.ok()?.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    // A connection can end in the middle of the body.
    let is_complete = head.contains(&format!("content-length: {}\r", body.len()));
    if head.starts_with("HTTP/1.1 200") && is_complete { body.parse().ok() } else { None }
}

/// Adds to the counter through one host, and reads the cache of that host.
async fn call_forever(host: u64, callers: Resource<Callers>) {
    loop {
        callers.update(|seen| seen.added += 1);
        if let Some(total) = request(host, "POST").await {
            callers.update(|seen| {
                assert!(total <= seen.added, "{} requests have added {total}", seen.added);
                assert!(seen.totals.insert(total), "two requests got the total {total}");
            });
        }
        if let Some(cached) = request(host, "GET").await {
            callers.update(|seen| seen.cached.insert(host, cached));
        }
        sleep(millis(200)).await;
    }
}

#[test]
fn http_service_counts_each_request_once_and_keeps_its_caches_current() {
    // hyper puts the date into each response.
    Simulation::new(3).seeded_std().run(async |world: World| {
        world.start(async |host: Host| {
            let serve = async |routes: Router, drains: oneshot::Receiver<()>| {
                let listener = Simulated(TcpListener::bind("0.0.0.0:80").await?);
                axum::serve(listener, routes).with_graceful_shutdown(async { _ = drains.await }).await
            };
            let cache = http_service::Cache::default();
            let node = host.node(http_service::state_machine(&cache)).await?;
            http_service::run(node, cache, serve, host.terminated()).await
        });
        let callers = world.resource("callers", Callers::default());
        for host in 1..=3 {
            tokio::spawn(call_forever(host, callers.clone()));
        }

        world.random_faults(seconds(15)).await;
        world.restart(1).await;
        let last = callers.inspect(|callers| callers.totals.last().copied().unwrap_or(0));
        let is_current =
            |callers: &Callers, host| callers.cached.get(&host).is_some_and(|total| *total > last);
        callers.wait_for(|callers| (1..=3).all(|host| is_current(callers, host)).then_some(())).await;
        Ok(())
    });
}
