//! The prefix by which the checkers tell commands apart.

use bytes::Bytes;

/// Length of a ticket in bytes: the number of the client, then that of the operation.
const TICKET_BYTES: usize = 16;
/// Number that no client reaches. A command whose first bytes are a higher number has no ticket.
const CLIENT_NUMBERS_END: u64 = 1 << 32;

/// The unique ID of a command: a client number and an operation number, which starts at 1.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Ticket {
    /// Number of the client.
    pub client: u64,
    /// Number of the client's operation.
    pub operation: u64,
}

impl Ticket {
    /// Prefixes a command with this ticket.
    pub fn wrap(self, command: &[u8]) -> Bytes {
        let mut bytes = Vec::with_capacity(TICKET_BYTES + command.len());
        bytes.extend_from_slice(&self.client.to_le_bytes());
        bytes.extend_from_slice(&self.operation.to_le_bytes());
        bytes.extend_from_slice(command);
        Bytes::from(bytes)
    }

    /// Splits a command into its ticket and its payload.
    ///
    /// Returns `None` if there is no ticket, as in the commands of the production client.
    pub fn unwrap(bytes: &[u8]) -> Option<(Ticket, &[u8])> {
        let (client, rest) = bytes.split_first_chunk::<8>()?;
        let (operation, command) = rest.split_first_chunk::<8>()?;
        let ticket =
            Ticket { client: u64::from_le_bytes(*client), operation: u64::from_le_bytes(*operation) };
        (ticket.client < CLIENT_NUMBERS_END).then_some((ticket, command))
    }
}
