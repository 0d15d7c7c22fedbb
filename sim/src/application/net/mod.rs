//! TCP and UDP between simulated hosts, with the common types and methods of `tokio::net`.
//!
//! A socket belongs to the host whose task opens it, and is subject to the faults of that host. The test can open sockets, too.
//!
//! | Name | Host | Address |
//! |---|---|---|
//! | `test` | the test and its resources | 10.1.0.0 |
//! | `node1`, `node2`, … | the hosts that [`Simulation::new`](super::Simulation::new) creates | 10.1.0.1, 10.1.0.2, … |
//! | any other | the hosts that [`World::host`](super::World::host) adds | the addresses after those of the nodes |
//! | `localhost` | the host of the caller | 127.0.0.1 |
//!
//! TCP behaves as on Linux without keepalive. A stream delivers its bytes in order, in chunks of any size, and sends lost data again
//! for 15 minutes, even after its process has ended. So a request can arrive long after its caller has timed out. A host that loses
//! power sends nothing, so a peer that only reads waits forever. UDP datagrams are lost, duplicated and reordered like those of a node.
//!
//! # Examples
//!
//! ```
//! use rivven_sim::application::net::{TcpListener, TcpStream};
//! use rivven_sim::application::{Host, Simulation, World};
//! use tokio::io::{AsyncReadExt, AsyncWriteExt};
//!
//! Simulation::new(0).seeds(0..1).run(async |world: World| {
//!     world.host("server", async |_: Host| {
//!         let listener = TcpListener::bind("0.0.0.0:7000").await?;
//!         loop {
//!             let (mut stream, _peer) = listener.accept().await?;
//!             stream.write_all(b"hello").await?;
//!         }
//!     });
//!
//!     let mut greeting = String::new();
//!     TcpStream::connect("server:7000").await?.read_to_string(&mut greeting).await?;
//!     assert_eq!(greeting, "hello");
//!     Ok(())
//! });
//! ```

mod address;
mod tcp;
mod udp;

pub use self::address::{ToSocketAddrs, lookup_host};
pub use self::tcp::{OwnedReadHalf, OwnedWriteHalf, TcpListener, TcpStream};
pub use self::udp::UdpSocket;
