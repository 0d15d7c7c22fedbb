//! Detects the character encoding of a configuration file, and decodes it.

use core::str::Utf8Error;

use super::error::{ConfigError, WHOLE_FILE};
use crate::base::redact::is_binary;

const UTF8_BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Decodes a file from UTF-8 or UTF-16, with or without a byte order mark (YAML 1.2, §5.2).
///
/// # Errors
///
/// [`ConfigError`] if the bytes are invalid in the detected encoding. For UTF-8, the error includes the line.
pub fn decode(bytes: &[u8]) -> Result<String, ConfigError> {
    match bytes {
        // UTF-16 with a byte order mark.
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        // UTF-16 without one: the first character is ASCII, so its high byte is zero.
        [low, 0, ..] if *low != 0 => decode_utf16(bytes, u16::from_le_bytes),
        [0, low, ..] if *low != 0 => decode_utf16(bytes, u16::from_be_bytes),
        _ => {
            let content = bytes.strip_prefix(UTF8_BYTE_ORDER_MARK).unwrap_or(bytes);
            core::str::from_utf8(content)
                .map(str::to_owned)
                .map_err(|error| invalid_utf8_error(content, error))
        }
    }
}

/// Decodes UTF-16. `to_code_unit` determines the byte order.
fn decode_utf16(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16) -> Result<String, ConfigError> {
    // An odd byte at the end is padded with a zero.
    let code_units = bytes.chunks(2).map(|pair| to_code_unit([pair[0], pair.get(1).copied().unwrap_or(0)]));
    char::decode_utf16(code_units).collect::<Result<String, _>>().map_err(|error| ConfigError {
        key: WHOLE_FILE.to_owned(),
        line: None,
        problem: format!("the text is invalid UTF-16: {error}; save the file as UTF-8"),
    })
}

fn invalid_utf8_error(bytes: &[u8], error: Utf8Error) -> ConfigError {
    let invalid_offset = error.valid_up_to();
    let line = bytes[..invalid_offset].iter().filter(|byte| **byte == b'\n').count() + 1;
    // The error quotes no byte of a binary file, which may be a private key in DER.
    let problem = if bytes.iter().any(|byte| is_binary(char::from(*byte))) {
        "it is binary: use a text file".to_owned()
    } else {
        format!("the byte 0x{:02x} is not UTF-8: save the file as UTF-8", bytes[invalid_offset])
    };
    ConfigError { key: WHOLE_FILE.to_owned(), line: u64::try_from(line).ok(), problem }
}
