//! The replicated directory of members, with the address and the disk token of each.
//!
//! A joining node needs the address of only one member, but all members must be able to reach each other. The log
//! therefore records addresses along with the membership: a node that knows a member also knows its address.
//!
//! The directory also stores a [`Token`](crate::id::Token) for each member that joined after bootstrap. A node
//! generates this random token before it joins, and writes it to its disk. A node that presents the same ID with a
//! different token, or with none, has lost that disk, including its vote and the entries that it acknowledged. The
//! cluster does not accept it as that member.

mod conflict;
mod listing;

pub use self::conflict::AddressConflict;
pub use self::listing::{Directory, Listing};
