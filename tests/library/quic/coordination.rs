//! Transactions, watches, leases, locks and elections over real QUIC, with the nodes' data on disk.
//!
//! Waiting programs are counted by their keys in the map, so no test has to guess how long something takes.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Operation, Query, Range, Refusal, Test, Transaction, looks_like_a_query};
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::quic::{Client, ClientError, Lease, LockGuard, RECIPE_PREFIX};
use rivven_cluster::testing::TestCluster;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::quic::harness::{PATIENCE, authority, builder, external, issue, poll, start};
use rivven_cluster::node::Caller;

/// Lifetime of leases that must not end during a test.
const LONG: Duration = Duration::from_secs(60);

/// Starts a cluster, and waits until it has all features.
async fn with_all_features() -> TestCluster {
    let cluster = start(builder(3)).await;
    let level = async || cluster.client(1).metadata().await.expect("a majority is up").1.feature_level();
    poll(level, |level| *level == FEATURE_LEVEL).await;
    cluster
}

async fn follower(cluster: &TestCluster) -> u64 {
    cluster.leader().await.expect("a leader") % 3 + 1
}

/// Waits for something that happens soon, or never.
async fn soon<T>(what: impl Future<Output = T>) -> T {
    timeout(PATIENCE, what).await.expect("it does not happen")
}

async fn lease(client: &Client) -> Lease {
    client.lease(LONG).await.expect("a majority is up")
}

/// Waits until so many programs have a place in a queue.
async fn until_queued(client: &Client, places: u64) {
    let wait = async {
        while client.count(Range::prefix(RECIPE_PREFIX)).await.expect("a majority is up") != places {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, wait).await.unwrap_or_else(|_| panic!("there are never {places} places"));
}

type Waiting = JoinHandle<Result<LockGuard, ClientError>>;

/// Runs a recipe in another task, with a lease of its own. Returns when there are `places` places in the queues.
async fn enqueue<F>(client: &Client, places: u64, recipe: impl FnOnce(Lease) -> F) -> Waiting
where
    F: Future<Output = Result<LockGuard, ClientError>> + Send + 'static,
{
    let waiting = tokio::spawn(recipe(lease(client).await));
    until_queued(client, places).await;
    waiting
}

async fn its_turn(waiting: Waiting) -> LockGuard {
    soon(waiting).await.expect("no panic").expect("a majority is up")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_has_all_features_immediately_even_with_a_node_down() {
    let mut cluster = with_all_features().await;
    let client = external(&cluster);
    client.put("earlier", "1").await.expect("a majority is up");
    cluster.stop(3).await.expect("it stops");
    soon(client.lock("lock", LONG))
        .await
        .expect("two of three are enough")
        .release()
        .await
        .expect("as before");
    let add = Transaction::new()
        .when("earlier", Test::Value("1".into()))
        .when("later", Test::Absent)
        .then(Operation::put("later", "2"));
    assert!(client.transact(&add).await.expect("all nodes support it").is_met);
    assert!(!client.transact(&add).await.expect("all nodes support it").is_met);
    assert_eq!(client.version("earlier").await, Ok(1));
    assert_eq!(client.version("missing").await, Ok(0));
    let entries = client.range(Range::all()).await.expect("a majority is up");
    let values: Vec<(Bytes, Bytes)> = entries.into_iter().map(|(key, entry)| (key, entry.value)).collect();
    let expected = [("earlier", "1"), ("later", "2")];
    assert_eq!(values, expected.map(|(key, value)| (Bytes::from(key), Bytes::from(value))));
}

/// Two keys always change together, and the keys between them are so long that the range has several pages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_pages_of_a_range_form_a_consistent_snapshot() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    for key in ["range/b", "range/c", "range/d", "range/e"] {
        client.put(key, vec![7; 600 * 1024]).await.expect("a majority is up");
    }
    let write = async |client: &Client, number: u64| {
        let [first, last] = ["range/a", "range/z"].map(|key| Operation::put(key, number.to_string()));
        client.transact(&Transaction::new().then(first).then(last)).await.expect("a majority is up");
    };
    write(&client, 0).await;
    let writer = external(&cluster);
    let writing = async {
        for number in 1..u64::MAX {
            write(&writer, number).await;
        }
    };
    let reading = async {
        let mut seen = BTreeSet::new();
        while seen.len() < 10 {
            let entries = client.range(Range::prefix("range/")).await.expect("a majority is up");
            let [(_, first), .., (_, last)] = &entries[..] else { panic!("{} keys", entries.len()) };
            assert_eq!((&first.value, entries.len()), (&last.value, 6));
            seen.insert(first.value.clone());
        }
    };
    tokio::select! {
        () = writing => unreachable!("there are always more numbers"),
        () = soon(reading) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_returns_each_change_once_and_in_order_while_leaders_stop_and_start() {
    let mut cluster = start(builder(3)).await;
    let watching = external(&cluster).watch(Range::key("counter"), None).await;
    let mut watching = watching.expect("a majority is up");
    let session = external(&cluster).open_session(LONG).await.expect("a majority is up");
    let (stop, is_stopped) = watch::channel(false);
    let (progress, mut written) = watch::channel(0_u64);
    let writing = tokio::spawn(async move {
        while !*is_stopped.borrow() {
            let number = *progress.borrow();
            let put = Transaction::new().then(Operation::put("counter", number.to_string()));
            session.transact(&put).await.expect("the session lasts");
            progress.send_replace(number + 1);
        }
        let end = Transaction::new().then(Operation::delete("counter"));
        session.transact(&end).await.expect("the session lasts");
    });
    let reading = tokio::spawn(async move {
        let mut seen = Vec::new();
        loop {
            let changes = match watching.next().await {
                Ok(changes) => changes.changes,
                Err(ClientError::Unavailable(_)) => continue,
                Err(error) => panic!("{error}"),
            };
            for change in changes {
                let Some(after) = change.after else { return seen };
                seen.push(after.value);
            }
        }
    });
    for _ in 0..2 {
        let leader = cluster.leader().await.expect("a leader");
        cluster.stop(leader).await.expect("it stops");
        let before = *written.borrow_and_update();
        drop(soon(written.wait_for(|now| *now > before + 10)).await.expect("it writes"));
        cluster.restart(leader).await.expect("it starts");
    }
    stop.send_replace(true);
    soon(writing).await.expect("no panic");
    let seen: Vec<Bytes> = soon(reading).await.expect("no panic");
    let expected: Vec<Bytes> = (0..*written.borrow()).map(|number| number.to_string().into()).collect();
    assert!(seen == expected, "{} changes instead of {}", seen.len(), expected.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_holder_learns_of_its_loss_before_the_next_one_gets_the_lock() {
    let mut cluster = start(builder(3)).await;
    let follower = follower(&cluster).await;
    let client = cluster.client(follower % 3 + 1).clone();
    let holder = cluster.client(follower).clone();
    let lifetime = Duration::from_secs(3);
    let held = holder.lock("lock", lifetime).await.expect("no other program wants it");
    let lost = held.lease().clone();
    let next = enqueue(&client, 2, |lease| async move {
        let next = lease.lock("lock").await;
        // This compares clocks, and not when a busy machine runs which task.
        assert_eq!(lost.remaining(), None, "two programs hold the lock");
        next
    })
    .await;
    cluster.isolate(follower).await.expect("a leader");
    timeout(lifetime, held.lease().lost()).await.expect("it learns in time");
    assert_eq!(held.lease().lock("other").await.expect_err("it is lost"), ClientError::LeaseLost);
    assert!(its_turn(next).await.token() > held.token());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_granted_in_fifo_order() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let mut held = lease(&client).await.lock("lock").await.expect("no other program wants it");
    let mut waiting = Vec::new();
    for places in 2..=4 {
        waiting.push(enqueue(&client, places, |lease| async move { lease.lock("lock").await }).await);
    }
    for next in waiting {
        let token = held.token();
        assert!(!next.is_finished(), "two programs hold the lock");
        held.release().await.expect("a majority is up");
        held = its_turn(next).await;
        assert!(held.token() > token, "{} after {token}", held.token());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canceled_waiter_leaves_the_lock_queue() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let first = lease(&client).await.lock("lock").await.expect("no other program wants it");
    let impatient = enqueue(&client, 2, |lease| async move { lease.lock("lock").await }).await;
    let patient = enqueue(&client, 3, |lease| async move { lease.lock("lock").await }).await;
    impatient.abort();
    until_queued(&client, 2).await;
    first.release().await.expect("a majority is up");
    its_turn(patient).await.release().await.expect("a majority is up");
    until_queued(&client, 0).await;
}

/// The program gives up after its request was sent, and before the answer has come. It keeps its lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_freed_if_its_caller_cancels_while_the_request_is_in_flight() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let impatient = lease(&client).await;
    let other = lease(&client).await;
    tokio::select! {
        biased;
        _ = impatient.lock("lock") => unreachable!("no node answers at once"),
        () = core::future::ready(()) => {}
    }
    let held = soon(other.lock("lock")).await.expect("no other program wants it");
    assert!(impatient.remaining().is_some());
    held.release().await.expect("a majority is up");
}

/// As in a callback of another library, or at the end of a synchronous `main`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_released_when_it_is_dropped_outside_of_the_runtime() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let lease = lease(&client).await;
    let held = lease.lock("lock").await.expect("no other program wants it");
    let thread = std::thread::Builder::new().spawn(move || drop(held)).expect("there are threads");
    thread.join().expect("no panic");
    until_queued(&client, 0).await;
    assert!(lease.remaining().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_lock_has_several_holders_but_queues_behind_an_exclusive_waiter() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let first = lease(&client).await.lock_shared("lock").await.expect("no program wants it alone");
    let second = lease(&client).await.lock_shared("lock").await.expect("no program wants it alone");
    let alone = enqueue(&client, 3, |lease| async move { lease.lock("lock").await }).await;
    let later = enqueue(&client, 4, |lease| async move { lease.lock_shared("lock").await }).await;
    second.release().await.expect("a majority is up");
    until_queued(&client, 3).await;
    assert!(!alone.is_finished(), "the first one still shares it");
    first.release().await.expect("a majority is up");
    let alone = its_turn(alone).await;
    assert!(!later.is_finished(), "another one has it alone");
    alone.release().await.expect("a majority is up");
    its_turn(later).await.release().await.expect("a majority is up");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_election_has_one_leader_that_all_clients_find() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let observer = external(&cluster);
    assert_eq!(observer.leader("shard 1").await, Ok(None));
    let first = lease(&client).await.elect("shard 1", "10.0.0.1:80").await.expect("the only candidate");
    let second =
        enqueue(&client, 2, |lease| async move { lease.elect("shard 1", "10.0.0.2:80").await }).await;
    assert_eq!(observer.leader("shard 1").await, Ok(Some(("10.0.0.1:80".into(), first.token()))));
    let mut news = observer.watch_election("shard 1").await.expect("a majority is up");
    first.release().await.expect("a majority is up");
    let second = its_turn(second).await;
    while soon(news.next()).await.expect("a majority is up").changes.is_empty() {}
    assert_eq!(observer.leader("shard 1").await, Ok(Some(("10.0.0.2:80".into(), second.token()))));
    assert_eq!(observer.leader("shard 2").await, Ok(None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_semaphore_has_as_many_holders_as_permits() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let first = lease(&client).await.acquire("pool", 2).await.expect("there is a permit");
    let second = lease(&client).await.acquire("pool", 2).await.expect("there is a permit");
    let third = enqueue(&client, 3, |lease| async move { lease.acquire("pool", 2).await }).await;
    let fourth = enqueue(&client, 4, |lease| async move { lease.acquire("pool", 2).await }).await;
    assert!(!third.is_finished(), "there were two permits");
    first.release().await.expect("a majority is up");
    let third = its_turn(third).await;
    assert!(!fourth.is_finished(), "the second and the third have the permits");
    third.release().await.expect("a majority is up");
    its_turn(fourth).await.release().await.expect("a majority is up");
    second.release().await.expect("a majority is up");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn barrier_opens_when_all_participants_have_arrived() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let first = enqueue(&client, 1, |lease| async move { lease.barrier("start", 3).await }).await;
    let second = enqueue(&client, 2, |lease| async move { lease.barrier("start", 3).await }).await;
    assert!(!first.is_finished() && !second.is_finished(), "one is missing");
    let third = soon(lease(&client).await.barrier("start", 3)).await.expect("all have come");
    for passed in [its_turn(first).await, its_turn(second).await, third] {
        passed.release().await.expect("a majority is up");
    }
    until_queued(&client, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_to_leave_a_barrier_ends_with_the_lease() {
    let mut cluster = start(builder(3)).await;
    let follower = follower(&cluster).await;
    let client = cluster.client(follower).clone();
    let other = cluster.client(follower % 3 + 1).clone();
    let stays = enqueue(&other, 1, |lease| async move { lease.barrier("start", 2).await }).await;
    let lease = client.lease(Duration::from_secs(5)).await.expect("a majority is up");
    let passed = soon(lease.barrier("start", 2)).await.expect("all have come");
    let _stays = its_turn(stays).await;
    let leaves = tokio::spawn(passed.leave());
    sleep(Duration::from_millis(300)).await;
    cluster.isolate(follower).await.expect("a leader");
    assert_eq!(soon(leaves).await.expect("no panic"), Err(ClientError::LeaseLost));
}

/// After the removal of its key, a participant reads the queue to clean up. The outage begins between the two requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cleanup_of_a_released_barrier_ends_with_the_lease() {
    let mut cluster = start(builder(3)).await;
    let follower = follower(&cluster).await;
    let client = cluster.client(follower).with_timeout(Duration::from_secs(3));
    let lease = client.lease(Duration::from_secs(5)).await.expect("a majority is up");
    let passed = soon(lease.barrier("start", 1)).await.expect("all have come");
    let mut releases = Box::pin(passed.release());
    // The first poll sends the removal. The call then pauses until it is polled again.
    tokio::select! {
        biased;
        released = &mut releases => return released.expect("a majority is up"),
        () = std::future::ready(()) => {}
    }
    // Only the key that marks the barrier as open is left.
    until_queued(&client, 1).await;
    // A follower can show the removal before the leader's reply has arrived. The reply to a later write follows that one.
    client.put("later", "").await.expect("a majority is up");
    cluster.isolate(follower).await.expect("a leader");
    assert_eq!(soon(releases).await, Ok(()));
}

/// The first programs to pass leave so early that the others no longer find all of them at the barrier.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_participants_pass_a_barrier_even_if_some_leave_immediately() {
    const PROGRAMS: usize = 30;
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let mut leases = Vec::new();
    for _ in 0..PROGRAMS {
        leases.push(lease(&client).await);
    }
    for round in 0..5 {
        let mut programs = JoinSet::new();
        for lease in leases.clone() {
            programs.spawn(async move {
                let passed = lease.barrier(&format!("round {round}"), PROGRAMS).await?;
                passed.release().await
            });
        }
        while let Some(passed) = soon(programs.join_next()).await {
            passed.expect("no panic").expect("a majority is up");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instance_is_listed_until_it_leaves_or_its_lease_ends() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let crashing = external(&cluster);
    let listed = async || client.instances("api").await.expect("a majority is up");
    let first = lease(&client).await.register("api", "10.0.0.1:80").await.expect("a majority is up");
    let short = crashing.lease(Duration::from_secs(3)).await.expect("a majority is up");
    let _second = short.register("api", "10.0.0.2:80").await.expect("a majority is up");
    assert_eq!(listed().await, ["10.0.0.1:80", "10.0.0.2:80"].map(Bytes::from));
    let mut news = client.watch_instances("api").await.expect("a majority is up");
    // From now on no client sends commands: the leader ends the session by itself.
    crashing.close();
    while soon(news.next()).await.expect("a majority is up").changes.is_empty() {}
    assert_eq!(listed().await, ["10.0.0.1:80"].map(Bytes::from));
    first.release().await.expect("a majority is up");
    assert_eq!(listed().await, Vec::<Bytes>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_and_keys_may_have_any_characters() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    // One lease can hold all of these locks at the same time, since none is the same as another.
    let lease = lease(&client).await;
    let mut held = Vec::new();
    for name in ["", "/", "a", "a/", "a/b", "1/a", "lock/1/a", "Schlüssel 🔑", "\0\n\"\\"] {
        held.push(soon(lease.lock(name)).await.expect("no other program wants it"));
    }
    let query = Query::Count(Range::all()).encode();
    assert!(looks_like_a_query(&query));
    let keys: [&'static [u8]; 4] = [b"", b"\0", b"\xff\xff", "Schlüssel 🔑".as_bytes()];
    for key in keys.map(Bytes::from_static).into_iter().chain([query]) {
        client.put(key.clone(), key.clone()).await.expect("a majority is up");
        assert_eq!(client.get(key.clone()).await, Ok(Some(key.clone())), "{key:?}");
        assert_eq!(client.count(Range::key(key.clone())).await, Ok(1), "{key:?}");
        assert_eq!(client.delete(key.clone()).await, Ok(true), "{key:?}");
        assert_eq!(client.delete(key.clone()).await, Ok(false), "{key:?}");
        assert_eq!(client.get(key.clone()).await, Ok(None), "{key:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_timeout_reports_the_current_holder() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let first = lease(&client).await;
    let second = lease(&client).await;
    first.set_description("program 1").await.expect("a majority is up");
    let held = first.lock("lock").await.expect("no other program wants it");
    for patience in [Duration::ZERO, Duration::from_millis(50)] {
        let refused = soon(second.with_timeout(patience).lock("lock")).await;
        assert_eq!(refused.expect_err("it is taken"), ClientError::NotFree);
    }
    until_queued(&client, 2).await;
    let places = client.lock_places("lock").await.expect("a majority is up");
    let [place] = &places[..] else { panic!("{places:?}") };
    assert_eq!((place.holds, place.is_shared, place.token), (true, false, held.token()));
    assert_eq!(place.description, Some("program 1".into()));
    held.release().await.expect("a majority is up");
    let held = soon(second.with_timeout(Duration::ZERO).lock("lock")).await.expect("it is free");
    held.release().await.expect("a majority is up");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_is_ended_or_dropped_frees_everything_at_once() {
    let cluster = with_all_features().await;
    let client = external(&cluster);
    let ended = lease(&client).await;
    let dropped = lease(&client).await;
    let hold = |key| Transaction::new().then(Operation::hold(key, "x"));
    let session = dropped.session().clone();
    for (lease, key) in [(&ended, "ended"), (&dropped, "dropped")] {
        lease.session().transact(&hold(key)).await.expect("a majority is up");
    }
    let other = ended.clone();
    ended.end().await.expect("a majority is up");
    soon(other.lost()).await;
    assert_eq!(client.get("ended").await, Ok(None));
    assert_eq!(other.lock("lock").await.expect_err("it has ended"), ClientError::LeaseLost);
    drop(dropped);
    session.transact(&hold("later")).await.expect("the session is in use");
    drop(session);
    let gone = async {
        while client.count(Range::all()).await.expect("a majority is up") > 0 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    soon(gone).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_is_notified_when_its_key_is_deleted() {
    let cluster = with_all_features().await;
    let client = external(&cluster);
    let lease = lease(&client).await;
    let held = lease.lock("lock").await.expect("no other program wants it");
    let other = lease.lock("other").await.expect("no other program wants it");
    client
        .transact(&Transaction::new().then(Operation::Delete(Range::all())))
        .await
        .expect("a majority is up");
    assert_eq!(client.lock_places("lock").await.expect("a majority is up").len(), 1);
    let freed =
        Transaction::new().then(Operation::Delete(Range::prefix(format!("{RECIPE_PREFIX}lock/4/lock/"))));
    client.transact(&freed).await.expect("a majority is up");
    soon(held.lost()).await;
    assert_eq!(held.lease().remaining(), None);
    assert!(lease.remaining().is_some() && other.lease().remaining().is_some(), "they are not concerned");
    assert_eq!(held.release().await, Err(ClientError::LeaseLost));
    other.release().await.expect("a majority is up");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_can_update_its_value_and_elections_are_namespaced() {
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let shop = client.with_prefix("shop/");
    let blog = client.with_prefix("blog/");
    let elected = lease(&shop).await.elect("boss", "starting").await.expect("the only candidate");
    elected.set_value("ready").await.expect("a majority is up");
    assert_eq!(shop.leader("boss").await, Ok(Some(("ready".into(), elected.token()))));
    assert_eq!((blog.leader("boss").await, client.leader("boss").await), (Ok(None), Ok(None)));
    let mut watching = shop.watch(Range::all(), None).await.expect("a majority is up");
    blog.put("key", "2").await.expect("a majority is up");
    shop.put("key", "1").await.expect("a majority is up");
    let changes = loop {
        let changes = soon(watching.next()).await.expect("a majority is up").changes;
        if !changes.is_empty() {
            break changes;
        }
    };
    assert_eq!((changes.len(), &changes[0].key[..]), (1, &b"key"[..]));
    assert_eq!(
        (shop.get("key").await, client.get("shop/key").await),
        (Ok(Some("1".into())), Ok(Some("1".into())))
    );
    let never = client.watch(Range::all(), Some(LogIndex::new(1 << 40))).await;
    assert_matches!(never.err(), Some(ClientError::Refused(Refusal::Compacted(_))), "no log is so long");
}

/// Without waiting for the others, a fast program would pass the next round while they are still there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn barrier_keeps_all_participants_of_a_loop_in_the_same_round() {
    const PROGRAMS: usize = 5;
    let cluster = start(builder(3)).await;
    let client = external(&cluster);
    let begun = Arc::new(AtomicUsize::new(0));
    let mut programs = JoinSet::new();
    for _ in 0..PROGRAMS {
        let lease = lease(&client).await;
        let begun = Arc::clone(&begun);
        programs.spawn(async move {
            for round in 1..=4 {
                begun.fetch_add(1, Ordering::Relaxed);
                let passed = lease.barrier("round", PROGRAMS).await?;
                assert!(
                    begun.load(Ordering::Relaxed) >= round * PROGRAMS,
                    "one is still in an earlier round"
                );
                passed.leave().await?;
            }
            Ok::<(), ClientError>(())
        });
    }
    while let Some(ended) = soon(programs.join_next()).await {
        ended.expect("no panic").expect("a majority is up");
    }
    until_queued(&client, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_clients_of_two_nodes_share_locks_and_watch_each_other() {
    let cluster = start(builder(3)).await;
    let one = cluster.client(1);
    let two = cluster.client(2);
    let first = one.lock("lock", LONG).await.expect("no other program wants it");
    let second = enqueue(two, 2, |lease| async move { lease.lock("lock").await }).await;
    for (writer, watcher, value) in [(one, two, "1"), (two, one, "2")] {
        let mut watching = watcher.watch(Range::key("key"), None).await.expect("a majority is up");
        writer.put("key", value).await.expect("a majority is up");
        let changes = loop {
            let changes = soon(watching.next()).await.expect("a majority is up").changes;
            if !changes.is_empty() {
                break changes;
            }
        };
        let values: Vec<Bytes> =
            changes.into_iter().filter_map(|change| change.after).map(|after| after.value).collect();
        assert_eq!(values, [value]);
    }
    first.release().await.expect("a majority is up");
    its_turn(second).await.release().await.expect("a majority is up");
    cluster.shutdown().await.expect("it stops");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_of_a_single_node_needs_no_network() {
    let node = start(builder(1)).await.take(1);
    // No handshake with a certificate of another CA succeeds.
    let client = node.client_as(&issue(&authority(), "test", Caller::Client)).expect("a socket");
    let mut watching = client.watch(Range::prefix("key"), None).await.expect("the node is here");
    let held = client.lock("lock", LONG).await.expect("no other program wants it");
    client.put("key", "value").await.expect("the node is here");
    while soon(watching.next()).await.expect("the node is here").changes.is_empty() {}
    assert_eq!(client.get("key").await, Ok(Some("value".into())));
    held.release().await.expect("the node is here");
    node.shutdown().await.expect("it stops");
}
