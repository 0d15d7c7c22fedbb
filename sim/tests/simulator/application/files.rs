//! The files of an application, and its state on disk.

#[path = "../../../../examples/disk_store/store.rs"]
mod store;

use std::io::{self, BufWriter, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};

use rivven_cluster::state_machine::Stored;
use rivven_cluster::wire::codec;
use rivven_sim::application::fs::{self, File};
use rivven_sim::application::net::{TcpListener, TcpStream};
use rivven_sim::application::{Failure, Host, Simulation, Summary, World, async_fs};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;

use self::store::{Command, Store};
use super::{assert_says, millis, passes, seconds};

/// How a program saves its counter.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Save {
    Correctly,
    WithoutFileSync,
    WithoutDirectorySync,
    InPlace,
}

fn save(how: Save, text: &str) -> io::Result<()> {
    let path = if how == Save::InPlace { "/data/counter" } else { "/data/counter.new" };
    let mut file = File::create(path)?;
    file.write_all(text.as_bytes())?;
    if how != Save::WithoutFileSync {
        file.sync_all()?;
    }
    fs::rename(path, "/data/counter")?;
    if how != Save::WithoutDirectorySync {
        File::open("/data")?.sync_all()?;
    }
    Ok(())
}

/// A program saves its counter before it reports it. It must never find a lower one.
fn count(how: Save) -> Result<Summary, Failure> {
    Simulation::new(0).try_run(async move |world: World| {
        let reported = world.resource("reported", 0);
        let last = reported.clone();
        world.host("counter", async move |_: Host| {
            fs::create_dir_all("/data")?;
            let text = if fs::exists("/data/counter")? {
                fs::read_to_string("/data/counter")?
            } else {
                String::new()
            };
            let mut counter = text.parse().unwrap_or(0);
            assert!(counter >= last.inspect(|last| *last), "the counter has gone back to {counter}");
            loop {
                counter += 1;
                save(how, &counter.to_string())?;
                last.update(|last| *last = counter);
                sleep(millis(300)).await;
            }
        });
        world.random_faults(seconds(20)).await;
        let before = reported.inspect(|last| *last);
        reported.wait_for(|last| (*last > before).then_some(())).await;
        Ok(())
    })
}

#[test]
fn missing_sync_is_found() {
    for how in [Save::WithoutFileSync, Save::WithoutDirectorySync] {
        assert_says(&count(how).expect_err("it loses data"), &["has gone back", "loses power"]);
    }
}

#[test]
fn overwrite_in_place_is_found_although_it_takes_no_time() {
    let failure = count(Save::InPlace).expect_err("it loses data");
    assert_says(&failure, &["has gone back to 0", "the crash interrupts this: ", "/data/counter"]);
}

#[test]
fn atomic_replacement_passes() {
    let summary = count(Save::Correctly).expect("it loses nothing");
    assert_eq!(summary.nondeterminism(), None);
    assert_says(&summary, &[" file changes"]);
}

#[test]
fn reply_before_the_save_is_found_although_no_time_passes_between_them() {
    let failure = Simulation::new(0).try_run(async |world: World| {
        world.host("store", async |_: Host| {
            fs::create_dir_all("/data")?;
            let mut counter = fs::read_to_string("/data/counter").map_or(Ok(0), |text| text.parse())?;
            let listener = TcpListener::bind("0.0.0.0:7").await?;
            loop {
                counter += 1;
                listener.accept().await?.0.write_u64(counter).await?;
                while save(Save::Correctly, &counter.to_string()).is_err() {
                    sleep(millis(10)).await;
                }
            }
        });
        tokio::spawn(async {
            let mut last = 0;
            loop {
                let request = async { TcpStream::connect("store:7").await?.read_u64().await };
                if let Ok(Ok(counter)) = tokio::time::timeout(seconds(1), request).await {
                    assert!(std::mem::replace(&mut last, counter) < counter, "{counter} is issued twice");
                }
                sleep(millis(100)).await;
            }
        });
        world.random_faults(seconds(20)).await;
        Ok(())
    });
    assert_says(&failure.expect_err("a crash loses the counter"), &["is issued twice"]);
}

/// One task spins once the writer is gone, one retries each error, and a destructor insists on its write.
#[test]
fn nothing_that_a_process_does_after_its_crash_counts() {
    struct Journal(File);
    impl Drop for Journal {
        fn drop(&mut self) {
            let result = self.0.write_all(b"end").and_then(|()| fs::rename("log", "closed"));
            assert!(result.is_ok(), "{result:?}");
            fs::write("marker", "clean")
                .and_then(|()| fs::rename("marker", "closed"))
                .expect("the disk has no fault");
        }
    }
    let faults = (1..=8).map(
        |id| json!({ "id": id, "begins": id * 500, "ends": id * 500, "fault": { "restart": { "node": 1 } } }),
    );
    let plan = json!({ "format": 1, "seed": 0, "hosts": 1, "faults": Vec::from_iter(faults) });
    Simulation::new(1).replay(&plan.to_string()).watchdog(seconds(10)).run(async |world: World| {
        world.start(async |_: Host| {
            assert!(!fs::exists("closed")?);
            let listener = TcpListener::bind("0.0.0.0:7").await?;
            tokio::spawn(async move { while listener.accept().await.is_err() {} });
            let (_sender, mut receiver) = tokio::sync::mpsc::channel::<()>(1);
            tokio::spawn(async move { while receiver.recv().await.is_none() {} });
            let journal = Journal(File::create("log")?);
            loop {
                journal.0.set_len(0)?;
                sleep(millis(20)).await;
            }
        });
        world.random_faults(seconds(5)).await;
        Ok(())
    });
}

#[test]
fn destructors_of_a_crashed_process_can_use_their_open_files() {
    struct Log(BufWriter<File>);
    impl Drop for Log {
        fn drop(&mut self) {
            self.0.flush().expect("the disk has no fault");
            io::read_to_string(self.0.get_ref()).expect("it is open for reading");
        }
    }
    passes(1, async |world: World| {
        world.start(async |_: Host| {
            let mut logs = Vec::new();
            for name in ["first", "second"] {
                let file = File::options().read(true).append(true).create(true).open(name)?;
                assert_eq!(file.metadata()?.len(), 0);
                let mut log = Log(BufWriter::new(file));
                log.0.write_all(b"buffered")?;
                logs.push(log);
            }
            core::future::pending().await
        });
        sleep(millis(100)).await;
        world.crash(1);
        sleep(seconds(2)).await;
        Ok(())
    });
}

#[test]
fn blocking_task_that_a_crash_interrupts_leaves_no_file() {
    /// Writes a file as late as it can: once the other tasks of its process are gone.
    struct Marker(std::sync::mpsc::Receiver<()>);
    impl Drop for Marker {
        fn drop(&mut self) {
            if std::thread::panicking() {
                self.0.recv().expect_err("nothing is sent");
                fs::write("marker", "").expect("the disk has no fault");
            }
        }
    }
    let faults = (1..=8).map(
        |id| json!({ "id": id, "begins": id * 500, "ends": id * 500, "fault": { "restart": { "node": 1 } } }),
    );
    let plan = json!({ "format": 1, "seed": 0, "hosts": 1, "faults": Vec::from_iter(faults) });
    Simulation::new(1).replay(&plan.to_string()).run(async |world: World| {
        world.start(async |_: Host| {
            loop {
                assert!(!fs::exists("marker")?);
                let (_sender, receiver) = std::sync::mpsc::channel();
                tokio::task::spawn_blocking(|| {
                    let _marker = Marker(receiver);
                    fs::write("log", "line")
                })
                .await??;
                sleep(millis(20)).await;
            }
        });
        world.random_faults(seconds(5)).await;
        sleep(seconds(60)).await;
        Ok(())
    });
}

#[test]
fn crash_keeps_what_was_written_and_a_power_loss_what_was_synced() {
    passes(1, async |world: World| {
        let found = world.resource("found", Vec::new());
        let log = found.clone();
        world.start(async move |_: Host| {
            let mut file = File::options().read(true).append(true).create(true).open("log")?;
            let text = io::read_to_string(&file)?;
            log.update(|log| log.push(text));
            if log.inspect(Vec::len) == 1 {
                file.write_all(b"synced")?;
                file.sync_all()?;
                File::open(".")?.sync_all()?;
                file.write_all(b" written")?;
            }
            let mut buffered = BufWriter::new(file);
            buffered.write_all(b" buffered")?;
            core::future::pending().await
        });
        for fault in [World::crash, World::power_loss] {
            sleep(seconds(2)).await;
            fault(&world, 1);
        }
        sleep(seconds(2)).await;
        found.inspect(|found| assert_eq!(*found, ["", "synced written", "synced"]));
        Ok(())
    });
}

#[test]
fn disk_faults_reach_asynchronous_files() {
    let plan = r#"{ "format": 1, "seed": 0, "hosts": 1, "faults": [
        { "id": 1, "begins": 1000, "ends": 2000, "fault": { "full-disk": { "node": 1 } } },
        { "id": 2, "begins": 3000, "ends": 4000, "fault": { "failed-sync": { "node": 1 } } },
        { "id": 3, "begins": 5000, "ends": 9000, "fault": { "slow-sync": { "node": 1, "most": 1000 } } }
    ] }"#;
    let situations = ["a write fails: StorageFull", "a sync fails", "a sync is slow"];
    let simulation = situations.into_iter().fold(Simulation::new(1).replay(plan), Simulation::sometimes);
    let summary = simulation.try_run(async |world: World| {
        world.start(async |host: Host| {
            let mut file = async_fs::File::create("log").await?;
            loop {
                let began = host.now();
                if let Err(error) = file.write_all(b"line").await {
                    tracing::warn!("a write fails: {:?}", error.kind());
                } else if file.sync_all().await.is_err() {
                    tracing::warn!("a sync fails");
                } else if host.now() - began > millis(100) {
                    tracing::warn!("a sync is slow");
                }
                sleep(millis(100)).await;
            }
        });
        world.random_faults(seconds(9)).await;
        Ok(())
    });
    let summary = summary.expect("it passes");
    assert_eq!(situations.map(|situation| summary.seeds_with(situation)), [Some(1); 3]);
    assert_says(&summary, &["3 of 3 faults had an effect"]);
}

/// Runs operations with the `fs` in scope below the directory `root`, and returns their results.
macro_rules! script {
    ($fs:ident, $root:expr) => {{
        let at = |name: &str| $root.join(name);
        let mut results = Vec::new();
        let mut note = |result: io::Result<String>| results.push(result.map_err(|error| error.kind()));
        let done = |()| String::new();
        let list = |name| {
            let names = $fs::read_dir(at(name))?.map(|entry| Ok(entry?.file_name()));
            let mut names = names.collect::<io::Result<Vec<_>>>()?;
            names.sort();
            Ok(format!("{names:?}"))
        };
        note($fs::write(at("a/b/file"), "old").map(done));
        note($fs::create_dir_all(at("a/b")).map(done));
        note($fs::create_dir(at("a/b")).map(done));
        note($fs::write(at("a/b/file"), "old").map(done));
        note($fs::write(at("a/b"), "").map(done));
        note($fs::write(at("a/b/file/below"), "").map(done));
        note($fs::File::create_new(at("a/b/file")).map(drop).map(done));
        note($fs::File::options().read(true).create(true).open(at("other")).map(drop).map(done));

        // Open files follow their content, not their names.
        let mut reader = $fs::File::open(at("a/b/file"))?;
        let mut writer = $fs::File::create_new(at("a/new"))?;
        writer.write_all(b"newer")?;
        $fs::rename(at("a/new"), at("a/b/../b/file"))?;
        $fs::File::open(at("a/b"))?.sync_all()?;
        writer.seek(SeekFrom::End(2))?;
        writer.write_all(b"!")?;
        note(writer.sync_all().map(done));
        note(io::read_to_string(&mut reader));
        note($fs::read_to_string(at("a/b/file")));
        writer.set_len(2)?;
        writer.set_len(3)?;
        note($fs::read_to_string(at("a/b/file")));
        note(writer.seek(SeekFrom::Current(-20)).map(|position| position.to_string()));
        note(writer.read(&mut [0; 4]).map(|length| length.to_string()));

        note($fs::rename(at("a/b"), at("a/b/c")).map(done));
        note($fs::create_dir(at("empty")).and_then(|()| $fs::rename(at("a/b/file"), at("empty"))).map(done));
        note($fs::rename(at("a/b"), at("a/c")).map(done));
        note($fs::copy(at("a/c/file"), at("a/c.copy")).map(|length| length.to_string()));
        note(list("a"));
        note(list("a/c/file"));
        note($fs::remove_dir(at("a")).map(done));
        note($fs::remove_file(at("a/c")).map(done));
        note($fs::remove_dir_all(at("a")).map(done));
        note(list(""));
        results
    }};
}

#[test]
#[expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the real file system is the reference"
)]
fn files_and_directories_behave_like_real_ones() -> io::Result<()> {
    use std::fs as real;
    let directory = tempfile::tempdir()?;
    let expected: Vec<Result<String, ErrorKind>> = script!(real, directory.path());
    passes(1, async move |world: World| {
        let found = world.resource("found", None);
        let result = found.clone();
        world.start(async move |_: Host| {
            let results =
                tokio::task::spawn_blocking(|| io::Result::Ok(script!(fs, std::path::Path::new("/"))))
                    .await??;
            result.update(|result| *result = Some(results));
            core::future::pending().await
        });
        assert_eq!(found.wait_for(Clone::clone).await, expected);
        assert_says(&fs::read("file").expect_err("it is not a program"), &["the test has no disk"]);
        Ok(())
    });
    assert_eq!(fs::exists("/").map_err(|error| error.kind()), Err(ErrorKind::Unsupported));
    Ok(())
}

#[test]
fn state_on_disk_keeps_every_acknowledged_command() {
    Simulation::new(3).seeds(0..6).run(async |world: World| {
        world.start(async |host: Host| {
            let device = host.device();
            device.evict_cache();
            let store = Store::new(redb::Builder::new().create_with_backend(device)?);
            let state = Stored::open(store.map_err(io::Error::other)?)?;
            Ok(host.node(state.journal_bytes(1000)).await?.stopped().await?)
        });
        let client = world.client();
        let add = async || client.propose(codec::encode(&Command::Add("sum".into(), 1)).into()).await;
        let mut acknowledged = 0;
        let writes = async {
            loop {
                acknowledged += u64::from(add().await.is_ok());
                sleep(millis(50)).await;
            }
        };
        tokio::select! {
            biased;
            () = world.random_faults(seconds(20)) => {}
            () = writes => {}
        }
        let sum = loop {
            if let Ok(added) = add().await {
                break str::from_utf8(&added.answer)?.parse::<u64>()?;
            }
        };
        assert!(sum > acknowledged, "{acknowledged} commands have added {sum}");
        Ok(())
    });
}
