//! The character encodings of a file.

use super::error::ConfigError;
use crate::base::redact::is_binary;

const UTF8_BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Decodes a file from UTF-8 or UTF-16, with or without a byte order mark (YAML 1.2, §5.2).
///
/// # Errors
///
/// [`ConfigError`] if the bytes are invalid in the detected encoding. For UTF-8, the error includes the line.
pub fn decode(bytes: &[u8]) -> Result<String, ConfigError> {
    let decode_utf16 = |bytes: &[u8], decode_unit: fn([u8; 2]) -> u16| {
        let units = bytes.chunks(2).map(|pair| decode_unit([pair[0], pair.get(1).copied().unwrap_or(0)]));
        char::decode_utf16(units).collect::<Result<String, _>>().map_err(|error| ConfigError {
            key: "the file".to_owned(),
            line: None,
            problem: format!("the text is invalid UTF-16: {error}; save the file as UTF-8"),
        })
    };
    match bytes {
        // UTF-16 with a byte order mark.
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        // UTF-16 without one: the first character is ASCII, so its high byte is zero.
        [first, 0, ..] if *first != 0 => decode_utf16(bytes, u16::from_le_bytes),
        [0, first, ..] if *first != 0 => decode_utf16(bytes, u16::from_be_bytes),
        _ => {
            let text = bytes.strip_prefix(UTF8_BYTE_ORDER_MARK).unwrap_or(bytes);
            core::str::from_utf8(text).map(str::to_owned).map_err(|error| {
                let valid_prefix = &text[..error.valid_up_to()];
                let line = valid_prefix.iter().filter(|byte| **byte == b'\n').count() + 1;
                // A byte of a binary file may belong to a key in DER.
                let problem = if text.iter().any(|byte| is_binary(char::from(*byte))) {
                    "it is binary: use a text file".to_owned()
                } else {
                    format!(
                        "the byte 0x{:02x} is not UTF-8: save the file as UTF-8",
                        text[valid_prefix.len()]
                    )
                };
                ConfigError { key: "the file".to_owned(), line: u64::try_from(line).ok(), problem }
            })
        }
    }
}
