//! The examples of the library under random faults. Each test calls the functions that the example's `main` calls.
#![expect(dead_code, reason = "no test calls the `main` of an example")]

#[path = "../../../../examples/http_service.rs"]
mod http_service;
#[path = "../../../../examples/jobs.rs"]
mod jobs;
#[path = "../../../../examples/one_active.rs"]
mod one_active;

use std::collections::{BTreeMap, BTreeSet};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use rivven_cluster::KeyValue;
use rivven_sim::application::{Host, Simulation, World};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tower::ServiceExt as _;

use super::{millis, seconds};

#[test]
fn one_instance_is_active_for_each_token_and_another_takes_over() {
    Simulation::new(3).run(async |world: World| {
        let storage = world.resource("storage", one_active::Storage::default());
        let remote = storage.clone();
        world.start(async move |host: Host| {
            let (id, node) = (host.id(), host.node(KeyValue::default()).await?);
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

        let (client, tasks) =
            (world.client(), BTreeSet::from_iter((0..30).map(|number| format!("task {number}"))));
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

/// Sends a request to the routes, and returns the total in the answer.
async fn request(routes: &Router, method: &str) -> Result<u64, StatusCode> {
    let request = Request::builder().method(method).uri("/counters/apples").body(Body::empty());
    let Ok(response) = routes.clone().oneshot(request.expect("a valid request")).await;
    let (status, body) =
        (response.status(), to_bytes(response.into_body(), 1000).await.expect("a short body"));
    String::from_utf8_lossy(&body).parse().map_err(|_| status)
}

#[test]
fn http_service_counts_each_request_once_and_keeps_its_caches_current() {
    Simulation::new(3).run(async |world: World| {
        let callers = world.resource("callers", Callers::default());
        let seen = callers.clone();
        world.start(async move |host: Host| {
            let serve = async |routes: Router, mut drains: oneshot::Receiver<()>| {
                while drains.try_recv().is_err() {
                    seen.update(|seen| seen.added += 1);
                    let (added, cached) = (request(&routes, "POST").await, request(&routes, "GET").await);
                    seen.update(|seen| {
                        seen.added -= u64::from(added == Err(StatusCode::SERVICE_UNAVAILABLE));
                        seen.cached.insert(host.id(), cached.unwrap_or(0));
                        let Ok(total) = added else { return };
                        assert!(total <= seen.added, "{} requests have added {total}", seen.added);
                        assert!(seen.totals.insert(total), "two requests got the total {total}");
                    });
                    sleep(millis(200)).await;
                }
                Ok(())
            };
            let cache = http_service::Cache::default();
            let node = host.node(http_service::state_machine(&cache)).await?;
            http_service::run(node, cache, serve, host.terminated()).await
        });

        world.random_faults(seconds(15)).await;
        world.restart(1).await;
        let last = callers.inspect(|callers| callers.totals.last().copied().unwrap_or(0));
        let is_current =
            |callers: &Callers, host| callers.cached.get(&host).is_some_and(|total| *total > last);
        callers.wait_for(|callers| (1..=3).all(|host| is_current(callers, host)).then_some(())).await;
        Ok(())
    });
}
