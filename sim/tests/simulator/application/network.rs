//! TCP and UDP between simulated hosts.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

use rivven_sim::application::net::{TcpListener, TcpStream, UdpSocket, lookup_host};
use rivven_sim::application::{Host, Simulation, World};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::{Outcome, assert_says, millis, passes, seconds};

async fn echo(_: Host) -> Outcome {
    let listener = TcpListener::bind("0.0.0.0:7").await?;
    loop {
        let (mut reader, mut writer) = listener.accept().await?.0.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut reader, &mut writer).await });
    }
}

async fn round_trip(stream: &mut TcpStream) -> io::Result<u8> {
    stream.write_u8(1).await?;
    stream.read_u8().await
}

fn kind_of<T>(result: io::Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

/// The faults are those that end no process. The reader begins late, and reads in small pieces.
#[test]
fn stream_delivers_every_byte_in_order_through_a_full_window_and_a_bad_network() {
    let plan = r#"{ "format": 1, "seed": 0, "hosts": 1, "faults": [
        { "id": 1, "begins": 0, "ends": 9000, "fault": { "loss": { "permille": 300 } } },
        { "id": 2, "begins": 0, "ends": 9000, "fault": { "reordering": { "permille": 300, "most": 100 } } },
        { "id": 3, "begins": 0, "ends": 9000, "fault": { "duplication": { "permille": 300 } } },
        { "id": 4, "begins": 2000, "ends": 4000, "fault": { "isolation": { "node": 1 } } },
        { "id": 5, "begins": 5000, "ends": 7000, "fault": { "pause": { "node": 1 } } }
    ] }"#;
    Simulation::new(1).replay(plan).run(async |world: World| {
        world.start(echo);
        let sent = Vec::from_iter((0..400_000_u32).flat_map(u32::to_le_bytes));
        let transfer = async {
            let (mut reader, mut writer) = TcpStream::connect("node1:7").await?.into_split();
            let write = async {
                writer.write_all(&sent).await?;
                assert!(world.now() > seconds(3), "the window has held the writer back");
                writer.shutdown().await
            };
            let read = async {
                sleep(seconds(3)).await;
                let mut received = Vec::new();
                while (&mut reader).take(1000).read_to_end(&mut received).await? > 0 {}
                Ok(received)
            };
            tokio::try_join!(biased; write, read)
        };
        let (transferred, ()) = tokio::join!(biased; transfer, world.random_faults(seconds(9)));
        assert!(transferred?.1 == sent);
        Ok(())
    });
}

#[test]
fn crash_ends_a_stream_but_a_power_loss_is_silent_until_the_next_write() {
    passes(0, async |world: World| {
        let server = world.host("server", echo);
        let mut stream = TcpStream::connect("server:7").await?;
        round_trip(&mut stream).await?;
        world.crash(server);
        assert_eq!(kind_of(stream.read_u8().await), Some(ErrorKind::UnexpectedEof));
        assert_eq!(kind_of(TcpStream::connect("server:7").await), Some(ErrorKind::ConnectionRefused));

        sleep(seconds(1)).await;
        let mut stream = TcpStream::connect("server:7").await?;
        world.power_loss(server);
        timeout(millis(90), TcpStream::connect("server:7"))
            .await
            .expect_err("a host without power refuses nothing");
        timeout(seconds(30), stream.read_u8()).await.expect_err("nothing tells the reader");
        assert_eq!(kind_of(round_trip(&mut stream).await), Some(ErrorKind::ConnectionReset));
        Ok(())
    });
}

#[test]
fn data_of_an_isolated_host_arrives_after_its_crash_but_not_after_its_power_loss() {
    for loses_power in [false, true] {
        passes(0, async move |world: World| {
            let listener = TcpListener::bind("0.0.0.0:7").await?;
            let client = world.host("client", async |host: Host| {
                if host.now().is_zero() {
                    let mut stream = TcpStream::connect("test:7").await?;
                    sleep(seconds(1)).await;
                    stream.write_all(b"late").await?;
                }
                core::future::pending().await
            });
            let (mut stream, _) = listener.accept().await?;
            sleep(millis(500)).await;
            world.isolate(client);
            sleep(seconds(20)).await;
            if loses_power {
                world.power_loss(client)
            } else {
                world.crash(client)
            }
            sleep(seconds(2)).await;
            world.heal();
            let mut received = String::new();
            let has_ended = timeout(seconds(5), stream.read_to_string(&mut received)).await.is_ok();
            assert_eq!((has_ended, &*received), if loses_power { (false, "") } else { (true, "late") });
            Ok(())
        });
    }
}

#[test]
fn random_pause_strikes_between_a_check_and_its_write() {
    let plan = r#"{ "format": 1, "seed": 0, "hosts": 1, "faults": [{ "id": 1, "begins": 150, "ends": 1150, "fault": { "pause": { "node": 1 } } }] }"#;
    Simulation::new(1).replay(plan).run(async |world: World| {
        let listener = TcpListener::bind("0.0.0.0:7").await?;
        world.start(async |host: Host| {
            let mut stream = TcpStream::connect("test:7").await?;
            sleep(millis(200)).await;
            stream.write_u128(host.now().as_millis()).await?;
            core::future::pending().await
        });
        let arrives = async { io::Result::Ok((listener.accept().await?.0.read_u128().await?, world.now())) };
        let (checked_at, arrived_at) = tokio::join!(biased; world.random_faults(seconds(2)), arrives).1?;
        assert!(checked_at < 210 && arrived_at > millis(1150), "{checked_at} ms, {arrived_at:?}");
        Ok(())
    });
}

#[test]
fn data_of_a_process_that_exits_arrives_although_a_pause_has_waited_for_it() {
    let plan = r#"{ "format": 1, "seed": 0, "hosts": 1, "faults": [{ "id": 1, "begins": 150, "ends": 1150, "fault": { "pause": { "node": 1 } } }] }"#;
    Simulation::new(1).replay(plan).run(async |world: World| {
        let listener = TcpListener::bind("0.0.0.0:7").await?;
        world.start(async |_: Host| {
            let mut stream = TcpStream::connect("test:7").await?;
            sleep(millis(200)).await;
            Ok(stream.write_u8(9).await?)
        });
        world.random_faults(seconds(2)).await;
        assert_eq!(listener.accept().await?.0.read_u8().await?, 9);
        Ok(())
    });
}

#[test]
fn stream_stops_backing_off_when_the_random_faults_end() {
    let plan = r#"{ "format": 1, "seed": 0, "hosts": 1, "faults": [{ "id": 1, "begins": 0, "ends": 7000, "fault": { "isolation": { "node": 1 } } }] }"#;
    Simulation::new(1).replay(plan).run(async |world: World| {
        world.start(echo);
        let mut stream = TcpStream::connect("node1:7").await?;
        for number in 0..4 {
            stream.write_u8(number).await?;
        }
        world.random_faults(seconds(7)).await;
        timeout(millis(250), stream.read_u32()).await??;
        Ok(())
    });
}

#[test]
fn dropped_stream_with_unread_data_is_reset_after_what_it_has_sent() {
    passes(0, async |world: World| {
        world.host("server", async |_: Host| {
            let listener = TcpListener::bind("0.0.0.0:7").await?;
            let (mut stream, _) = listener.accept().await?;
            sleep(millis(50)).await;
            Ok(stream.write_u8(9).await?)
        });
        let mut stream = TcpStream::connect("server:7").await?;
        assert_eq!(round_trip(&mut stream).await?, 9);
        assert_eq!(kind_of(stream.read_u8().await), Some(ErrorKind::ConnectionReset));
        Ok(())
    });
}

#[test]
fn loopback_stays_on_its_host_and_survives_an_isolation() {
    passes(0, async |world: World| {
        let done = world.resource("done", false);
        let flag = done.clone();
        let host = world.host("server", async move |_: Host| {
            let listener = TcpListener::bind("127.0.0.1:7").await?;
            TcpStream::connect("localhost:7").await?.write_u8(1).await?;
            assert_eq!(listener.accept().await?.0.read_u8().await?, 1);
            let socket = UdpSocket::bind("127.0.0.1:0").await?;
            socket.connect(socket.local_addr()?).await?;
            socket.send(b"ping").await?;
            assert_eq!(socket.recv(&mut [0; 9]).await?, 4);
            flag.update(|flag| *flag = true);
            core::future::pending().await
        });
        world.isolate(host);
        done.wait_for(|done| done.then_some(())).await;
        world.heal();
        assert_eq!(kind_of(TcpStream::connect("server:7").await), Some(ErrorKind::ConnectionRefused));
        Ok(())
    });
}

#[test]
fn wrong_addresses_are_explained() {
    passes(1, async |world: World| {
        world.start(echo);
        sleep(millis(1)).await;
        assert_eq!(Vec::from_iter(lookup_host("node1:7").await?), ["10.1.0.1:7".parse()?]);
        let unknown = TcpStream::connect("db:7").await.expect_err("there is no such host");
        assert_says(&unknown, &["there is no host \"db\"", "test, node1"]);
        assert_eq!(kind_of(TcpStream::connect("node1").await), Some(ErrorKind::InvalidInput));
        assert_eq!(kind_of(TcpStream::connect("10.1.0.9:7").await), Some(ErrorKind::HostUnreachable));
        assert_eq!(kind_of(TcpListener::bind("node1:8").await), Some(ErrorKind::AddrNotAvailable));
        let _sockets = (TcpListener::bind("0.0.0.0:8").await?, UdpSocket::bind("0.0.0.0:8").await?);
        assert_eq!(kind_of(TcpListener::bind("test:8").await), Some(ErrorKind::AddrInUse));
        assert_eq!(kind_of(UdpSocket::bind("test:8").await), Some(ErrorKind::AddrInUse));
        Ok(())
    });
}

#[test]
fn datagrams_are_lost_and_duplicated() {
    let plan = r#"{ "format": 1, "seed": 0, "hosts": 1, "faults": [
        { "id": 1, "begins": 0, "ends": 500, "fault": { "loss": { "permille": 300 } } },
        { "id": 2, "begins": 0, "ends": 500, "fault": { "duplication": { "permille": 300 } } }
    ] }"#;
    Simulation::new(1).replay(plan).run(async |world: World| {
        let socket = UdpSocket::bind("0.0.0.0:7").await?;
        world.start(async |_: Host| {
            let socket = UdpSocket::bind("0.0.0.0:0").await?;
            for number in 0..100 {
                socket.send_to(&[number], "test:7").await?;
            }
            core::future::pending().await
        });
        world.random_faults(millis(500)).await;
        let mut received = Vec::new();
        let mut datagram = [0];
        while timeout(millis(100), socket.recv_from(&mut datagram)).await.is_ok() {
            received.push(datagram);
        }
        let distinct = BTreeSet::from_iter(&received).len();
        assert!((50..90).contains(&distinct) && received.len() > distinct, "{received:?}");
        Ok(())
    });
}
