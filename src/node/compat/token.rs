//! The highest token stands for none, in a notice and in the directory.

use crate::base::id::{PeerName, Token};
use crate::cluster_state::directory::Listing;

const NO_TOKEN: Token = Token::new(u64::MAX);

pub(super) fn encode(token: Option<Token>) -> Token {
    token.unwrap_or(NO_TOKEN)
}

pub(super) fn decode(token: Token) -> Option<Token> {
    (token != NO_TOKEN).then_some(token)
}

impl Listing {
    /// Returns the entry of a member that an operator has added, and that has not announced itself yet.
    pub(in crate::node) fn unclaimed(address: PeerName, votes: bool) -> Listing {
        Listing { address, token: NO_TOKEN, votes }
    }

    /// Returns the token of the member's disk, once the member has announced itself.
    pub(in crate::node) fn claimed_disk_token(&self) -> Option<Token> {
        decode(self.token)
    }
}
