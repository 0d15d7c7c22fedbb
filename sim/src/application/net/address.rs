//! Resolves the addresses of simulated sockets.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};

use self::sealed::Resolve;
use crate::application::context::Context;

/// A socket address, or the name of a simulated host with a port. It is implemented for the same types as tokio's trait.
pub trait ToSocketAddrs: Resolve {}

impl<T: Resolve + ?Sized> ToSocketAddrs for T {}

mod sealed {
    pub trait Resolve {
        fn resolve(&self) -> std::io::Result<std::net::SocketAddr>;
    }
}

/// Resolves the name of a simulated host, with a port.
///
/// # Errors
///
/// Fails if there is no such host, or no port.
pub async fn lookup_host<A: ToSocketAddrs>(address: A) -> io::Result<impl Iterator<Item = SocketAddr>> {
    address.resolve().map(core::iter::once)
}

/// Resolves an address for the sockets, which cannot name the sealed trait.
pub(super) fn resolve(address: &impl ToSocketAddrs) -> io::Result<SocketAddr> {
    address.resolve()
}

/// Checks that a host can bind a socket to an address.
pub(super) fn check_bindable(context: &Context, host: u64, address: SocketAddr) -> io::Result<()> {
    if context.host_reached_from(host, address.ip()) == Some(host) {
        return Ok(());
    }
    let text = format!("{} is not an address of this host; bind to 0.0.0.0", address.ip());
    Err(io::Error::new(ErrorKind::AddrNotAvailable, text))
}

impl Resolve for str {
    fn resolve(&self) -> io::Result<SocketAddr> {
        let invalid_address =
            || io::Error::new(ErrorKind::InvalidInput, format!("{self:?} is not of the form host:port"));
        let (host_name, port) = self.rsplit_once(':').ok_or_else(invalid_address)?;
        let port: u16 = port.parse().map_err(|_| invalid_address())?;
        (host_name, port).resolve()
    }
}

impl Resolve for String {
    fn resolve(&self) -> io::Result<SocketAddr> {
        self.as_str().resolve()
    }
}

impl Resolve for (&str, u16) {
    fn resolve(&self) -> io::Result<SocketAddr> {
        let (context, _kernel) = Context::current()?;
        let (host_name, port) = *self;
        Ok(SocketAddr::new(context.resolve(host_name)?, port))
    }
}

impl Resolve for (String, u16) {
    fn resolve(&self) -> io::Result<SocketAddr> {
        let (host_name, port) = self;
        (host_name.as_str(), *port).resolve()
    }
}

/// No simulated host has two addresses, so only the first address of a slice is used.
impl Resolve for [SocketAddr] {
    fn resolve(&self) -> io::Result<SocketAddr> {
        self.first().copied().ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, "there is no address"))
    }
}

impl<T: Resolve + ?Sized> Resolve for &T {
    fn resolve(&self) -> io::Result<SocketAddr> {
        T::resolve(self)
    }
}

/// Implements `Resolve` for types that convert into a `SocketAddr` without a lookup.
macro_rules! resolve_by_conversion {
    ($($type:ty),*) => {$(
        impl Resolve for $type {
            fn resolve(&self) -> io::Result<SocketAddr> {
                Ok(SocketAddr::from(*self))
            }
        }
    )*};
}

resolve_by_conversion!(
    SocketAddr,
    SocketAddrV4,
    SocketAddrV6,
    (IpAddr, u16),
    (Ipv4Addr, u16),
    (Ipv6Addr, u16)
);
