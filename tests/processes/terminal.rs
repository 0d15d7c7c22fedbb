//! Runs a command on a pseudo-terminal, as an operator would.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, channel};

use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::support::{PATIENCE, PROGRAM, text};
use crate::waiting::until;

/// A command whose input and outputs are a terminal of 100 columns and 30 rows. It is killed when this value is dropped.
pub struct Terminal {
    pub process: Child,
    keyboard: File,
    screen: Receiver<Vec<u8>>,
    /// Output that no call has returned yet.
    unread: Vec<u8>,
}

impl Terminal {
    pub fn start(arguments: &[&str]) -> Terminal {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let keyboard = File::from(openpt(flags).expect("a pseudo-terminal"));
        grantpt(&keyboard).and_then(|()| unlockpt(&keyboard)).expect("it is ours");
        tcsetwinsize(&keyboard, Winsize { ws_row: 30, ws_col: 100, ws_xpixel: 0, ws_ypixel: 0 })
            .expect("it is a terminal");
        let name = ptsname(&keyboard, Vec::new()).expect("it has a name");
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let open = || rustix::fs::open(name.as_c_str(), flags, Mode::empty()).expect("it is unlocked");
        let mut command = Command::new(PROGRAM);
        command.args(arguments).env("TERM", "xterm").stdin(open()).stdout(open()).stderr(open());
        let process = command.spawn().expect("the program runs");
        let mut output = keyboard.try_clone().expect("a free descriptor");
        let (sender, screen) = channel();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = output.read(&mut buffer) {
                let _ = sender.send(buffer[..length].to_vec());
            }
        });
        Terminal { process, keyboard, screen, unread: Vec::new() }
    }

    /// Waits until the command has printed this text. Returns the output since the last call, up to the end of the text.
    #[track_caller]
    pub fn expect(&mut self, wanted: &str) -> String {
        let deadline = std::time::Instant::now() + PATIENCE;
        loop {
            if let Some(at) = self.unread.windows(wanted.len()).position(|it| it == wanted.as_bytes()) {
                return text(self.unread.drain(..at + wanted.len()).as_slice());
            }
            match self.screen.recv_timeout(deadline.saturating_duration_since(std::time::Instant::now())) {
                Ok(bytes) => self.unread.extend(bytes),
                Err(error) => panic!("no {wanted:?} ({error}) in: {}", text(&self.unread)),
            }
        }
    }

    /// Types a line.
    pub fn enter(&mut self, line: &str) {
        writeln!(self.keyboard, "{line}").expect("the terminal is open");
    }

    /// Waits until the command ends, and returns its exit code.
    pub fn ends(&mut self) -> Option<i32> {
        until("the exit", || self.process.try_wait().expect("it is ours")).code()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
