//! A name server for the machines of the lab. It answers questions for IPv4 addresses (RFC 1035), or none at all.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// Addresses by name.
#[derive(Clone, Default)]
pub struct Names(Arc<Mutex<BTreeMap<String, Vec<Ipv4Addr>>>>);

impl Names {
    /// Gives a name the addresses 10.77.0.X.
    pub fn set(&self, name: &str, last_bytes: &[u8]) {
        let addresses = last_bytes.iter().map(|last| Ipv4Addr::new(10, 77, 0, *last)).collect();
        self.0.lock().expect("nobody panics with it").insert(name.to_owned(), addresses);
    }

    fn find(&self, name: &str) -> Option<Vec<Ipv4Addr>> {
        self.0.lock().expect("nobody panics with it").get(name).cloned()
    }
}

/// A running name server.
pub struct NameServer {
    is_silent: Arc<AtomicBool>,
}

impl NameServer {
    pub fn start(address: Ipv4Addr, names: Names) -> NameServer {
        let socket = UdpSocket::bind((address, 53)).expect("this network is ours");
        let is_silent = Arc::new(AtomicBool::new(false));
        let silent = Arc::clone(&is_silent);
        std::thread::spawn(move || {
            let mut question = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut question) {
                if !silent.load(Ordering::Relaxed)
                    && let Some(answer) = answer(&question[..length], &names)
                {
                    let _ = socket.send_to(&answer, from);
                }
            }
        });
        NameServer { is_silent }
    }

    /// Makes the server ignore all questions, as if it were down.
    pub fn silence(&self, is_silent: bool) {
        self.is_silent.store(is_silent, Ordering::Relaxed);
    }
}

/// Length of the header of a message.
const HEADER: usize = 12;
/// Type of a question for IPv4 addresses.
const IPV4: [u8; 2] = [0, 1];

/// Answers a message with one question.
fn answer(question: &[u8], names: &Names) -> Option<Vec<u8>> {
    let mut labels = Vec::new();
    let mut at = HEADER;
    loop {
        let length = usize::from(*question.get(at)?);
        at += 1;
        if length == 0 {
            break;
        }
        labels.push(String::from_utf8_lossy(question.get(at..at + length)?).to_lowercase());
        at += length;
    }
    let kind = question.get(at..at + 2)?;
    let found = names.find(&labels.join("."));
    let unknown = u8::from(found.is_none()) * 3;
    let addresses = if kind == IPV4 { found.unwrap_or_default() } else { Vec::new() };
    let mut answer = question[..2].to_vec();
    // A recursive answer, and the numbers of questions and answers.
    answer.extend([0x81, 0x80 | unknown, 0, 1, 0, u8::try_from(addresses.len()).ok()?, 0, 0, 0, 0]);
    answer.extend(question.get(HEADER..at + 4)?);
    for address in addresses {
        // The name of the question, an address of the internet, valid for one second.
        answer.extend([0xc0, 0x0c, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4]);
        answer.extend(address.octets());
    }
    Some(answer)
}
