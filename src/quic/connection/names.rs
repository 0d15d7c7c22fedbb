//! Looks up the names of peers, so that a slow name server delays a connection but does not prevent it.
//!
//! # The problem
//!
//! A system asks its name servers in order, and waits five seconds for each (`resolv.conf(5)`). If the first one is
//! down, every lookup takes that long and then succeeds. A dial that gives up earlier and begins again never gets an
//! answer.
//!
//! # The idea
//!
//! A lookup runs to completion in a task of its own, and all dials of the same name wait for it. If it is slow, or fails
//! for any reason except that the name does not exist, the dials use the addresses of the last answer. Stale addresses are
//! safe: a peer's certificate shows its identity, and nodes and clients dial again if they have reached the wrong peer.

use core::time::Duration;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::time::timeout;

use crate::base::id::PeerName;
use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;
use crate::quic::signal::Signal;
use crate::quic::task::{BoxFuture, spawn};

/// A DNS resolver, which an endpoint calls each time it dials a peer.
///
/// Install your own with [`Environment::with_resolver`](crate::quic::Environment::with_resolver).
pub trait Resolver: Send + Sync {
    /// Returns the current addresses of a name.
    ///
    /// Return [`NotFound`](io::ErrorKind::NotFound) if the name does not exist. After any other error, or if the lookup
    /// is slow, the endpoint uses the addresses from the last successful lookup.
    fn resolve(&self, name: &PeerName) -> BoxFuture<io::Result<Vec<SocketAddr>>>;
}

/// Resolves names with the operating system's resolver.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemResolver;

impl Resolver for SystemResolver {
    fn resolve(&self, name: &PeerName) -> BoxFuture<io::Result<Vec<SocketAddr>>> {
        let name = name.clone();
        Box::pin(async move { Ok(tokio::net::lookup_host(name.as_str()).await?.collect()) })
    }
}

/// Time after which a dial uses earlier addresses instead of waiting for new ones.
const STALE_FALLBACK_DELAY: Duration = Duration::from_millis(300);
/// Time after which a lookup is abandoned. A system with three name servers asks each of them twice in this time.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Result of a lookup. All dials that wait for it get a copy.
type LookupResult = Result<Vec<SocketAddr>, Arc<io::Error>>;

/// Publishes the result of a lookup. It holds `None` until the lookup has ended.
type LookupSignal = Signal<Option<LookupResult>>;

/// The DNS cache of an endpoint.
pub(in crate::quic) struct NameCache {
    resolver: Arc<dyn Resolver>,
    entries: Mutex<SortedMap<PeerName, CacheEntry>>,
}

#[derive(Default)]
struct CacheEntry {
    /// Addresses in the last answer that had any.
    cached_addresses: Vec<SocketAddr>,
    /// The signal of the lookup in progress, if there is one.
    pending_lookup: Option<LookupSignal>,
}

/// A lookup in progress.
struct Lookup {
    result_signal: LookupSignal,
    /// Addresses in the last answer that had any.
    cached_addresses: Vec<SocketAddr>,
}

/// Addresses of a name.
pub(in crate::quic) struct ResolvedAddresses {
    pub(in crate::quic) addresses: Vec<SocketAddr>,
    /// Why the latest lookup gave no result, if `addresses` are from an earlier one.
    pub(in crate::quic) lookup_error: Option<Arc<io::Error>>,
}

impl NameCache {
    pub(super) fn new(resolver: Arc<dyn Resolver>) -> NameCache {
        NameCache { resolver, entries: Mutex::default() }
    }

    /// Returns the current addresses of a name, or the cached ones if the lookup is slow or fails.
    ///
    /// # Errors
    ///
    /// Fails if the name does not exist, or if the lookup fails and no addresses are cached.
    pub(in crate::quic) async fn resolve(
        self: &Arc<Self>,
        name: &PeerName,
    ) -> Result<ResolvedAddresses, Arc<io::Error>> {
        let Lookup { result_signal, cached_addresses } = self.start_or_join_lookup(name);
        // `wait_for` completes when the closure returns `Some`.
        let completion = result_signal.wait_for(|result_if_ended| result_if_ended);
        let lookup_result = if cached_addresses.is_empty() {
            completion.await
        } else {
            match timeout(STALE_FALLBACK_DELAY, completion).await {
                Ok(lookup_result) => lookup_result,
                Err(_elapsed) => Err(Arc::new(io::Error::other("no name server has answered yet"))),
            }
        };
        match lookup_result {
            Ok(addresses) => Ok(ResolvedAddresses { addresses, lookup_error: None }),
            Err(error) if cached_addresses.is_empty() || error.kind() == io::ErrorKind::NotFound => {
                Err(error)
            }
            Err(error) => Ok(ResolvedAddresses { addresses: cached_addresses, lookup_error: Some(error) }),
        }
    }

    fn start_or_join_lookup(self: &Arc<Self>, name: &PeerName) -> Lookup {
        let mut entries = lock(&self.entries);
        let entry = entries.entry(name.clone()).or_default();
        // Join the lookup only if it has no result yet. If the resolver has panicked, the entry keeps a signal with an error.
        if let Some(result_signal) = &entry.pending_lookup
            && result_signal.get().is_none()
        {
            return Lookup {
                result_signal: result_signal.clone(),
                cached_addresses: entry.cached_addresses.clone(),
            };
        }
        let result_signal = Signal::new(None);
        // Dropping the guard publishes its value, so the waiters get this error if the task ends early.
        let cancellation_error = Arc::new(io::Error::other("the lookup was cancelled"));
        let mut result_guard = result_signal.set_on_drop(Some(Err(cancellation_error)));
        entry.pending_lookup = Some(result_signal.clone());
        let name_cache = Arc::clone(self);
        let resolver_future = self.resolver.resolve(name);
        let name = name.clone();
        let cached_addresses = entry.cached_addresses.clone();
        drop(entries);
        spawn(async move {
            let lookup_result = match timeout(LOOKUP_TIMEOUT, resolver_future).await {
                Ok(resolver_result) => resolver_result.map_err(Arc::new),
                Err(_elapsed) => Err(Arc::new(io::ErrorKind::TimedOut.into())),
            };
            name_cache.record_result(name, &lookup_result);
            result_guard.value = Some(lookup_result);
            drop(result_guard);
        });
        Lookup { result_signal, cached_addresses }
    }

    fn record_result(&self, name: PeerName, lookup_result: &LookupResult) {
        let mut entries = lock(&self.entries);
        let entry = entries.entry(name).or_default();
        entry.pending_lookup = None;
        if let Ok(addresses) = lookup_result
            && !addresses.is_empty()
        {
            entry.cached_addresses.clone_from(addresses);
        }
    }
}

#[cfg(test)]
mod tests {
    use core::sync::atomic::{AtomicU64, Ordering};

    use tokio::time::{Instant, sleep};

    use super::*;

    /// A system whose first name server is down for some time: each answer takes five seconds.
    struct OneIsDown {
        lookups: AtomicU64,
        until: Instant,
    }

    impl Resolver for OneIsDown {
        fn resolve(&self, _name: &PeerName) -> BoxFuture<io::Result<Vec<SocketAddr>>> {
            let number = self.lookups.fetch_add(1, Ordering::Relaxed);
            let until = self.until;
            Box::pin(async move {
                if Instant::now() < until {
                    sleep(Duration::from_secs(5)).await;
                }
                let last = u8::try_from(number).unwrap();
                Ok(vec![SocketAddr::from(([10, 0, 0, last], 9093))])
            })
        }
    }

    fn names(down_for: u64) -> Arc<NameCache> {
        let until = Instant::now() + Duration::from_secs(down_for);
        Arc::new(NameCache::new(Arc::new(OneIsDown { lookups: AtomicU64::new(0), until })))
    }

    fn last_byte(found: &ResolvedAddresses) -> u8 {
        let SocketAddr::V4(address) = found.addresses[0] else { panic!("an address of IPv4") };
        address.ip().octets()[3]
    }

    #[tokio::test(start_paused = true)]
    async fn dns_lookup_continues_after_its_dial_times_out() {
        let names = names(60);
        let name = "node1:9093".parse().unwrap();
        for _ in 0..2 {
            assert!(timeout(Duration::from_secs(2), names.resolve(&name)).await.is_err());
        }
        let began = Instant::now();
        let found = names.resolve(&name).await.unwrap();
        assert_eq!((last_byte(&found), began.elapsed()), (0, Duration::from_secs(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn cached_addresses_are_used_while_dns_is_slow() {
        let names = names(12);
        let name = "node1:9093".parse().unwrap();
        names.resolve(&name).await.unwrap();
        let began = Instant::now();
        let found = names.resolve(&name).await.unwrap();
        assert_eq!((last_byte(&found), began.elapsed()), (0, STALE_FALLBACK_DELAY));
        assert!(found.lookup_error.is_some());
        sleep(Duration::from_secs(5)).await;
        let found = names.resolve(&name).await.unwrap();
        assert_eq!(last_byte(&found), 1, "the second lookup has ended, and the third one is late");
        sleep(Duration::from_secs(5)).await;
        let found = names.resolve(&name).await.unwrap();
        assert_eq!(last_byte(&found), 3);
        assert!(found.lookup_error.is_none(), "the name server is back");
    }

    #[tokio::test(start_paused = true)]
    async fn cached_addresses_replace_a_failed_lookup_unless_the_name_does_not_exist() {
        use io::ErrorKind::{NotFound, TimedOut};

        struct Scripted(Mutex<Result<Vec<SocketAddr>, io::ErrorKind>>);
        impl Resolver for Scripted {
            fn resolve(&self, _: &PeerName) -> BoxFuture<io::Result<Vec<SocketAddr>>> {
                Box::pin(core::future::ready(lock(&self.0).clone().map_err(io::Error::from)))
            }
        }
        let resolver = Arc::new(Scripted(Mutex::new(Err(TimedOut))));
        let names = Arc::new(NameCache::new(resolver.clone()));
        let name = "node1:9093".parse().unwrap();
        let found = || Ok(vec![SocketAddr::from(([10, 0, 0, 1], 9093))]);
        for (answer, expected) in [
            (Err(TimedOut), Err(TimedOut)),
            (found(), found()),
            (Ok(Vec::new()), Ok(Vec::new())),
            (Err(TimedOut), found()),
            (Err(NotFound), Err(NotFound)),
        ] {
            *lock(&resolver.0) = answer;
            assert_eq!(names.resolve(&name).await.map(|it| it.addresses).map_err(|it| it.kind()), expected);
        }
    }
}
