//! Fuzz target for the messages in which a joining node presents its token. They arrive before any authentication.

use rivven_cluster::quic::Welcome;

/// Decodes arbitrary bytes as the request and as the response. A request must survive a round trip, because its
/// signatures cover the encoding. Returns the number of messages that were decoded.
pub fn join(bytes: &[u8]) -> usize {
    let (request, response) = Welcome::decode_exchange(bytes);
    if let Some(request) = &request {
        assert_eq!(Welcome::decode_exchange(request).0.as_ref(), Some(request));
    }
    if let Some(Err(error)) = &response {
        // The command prints it.
        std::hint::black_box(error.to_string());
    }
    usize::from(request.is_some()) + usize::from(response.is_some())
}
