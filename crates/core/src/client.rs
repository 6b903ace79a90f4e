//! How a client is shown beside the locks that it holds or waits for.

use std::sync::Arc;

/// A client's address, name and user, each preceded by its length in one byte. A session encodes it once, and the history and node
/// messages copy the bytes. The default stands for an unknown client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientLabel(Arc<[u8]>);

impl ClientLabel {
    pub const BYTES_MAX: usize = 3 * (1 + u8::MAX as usize);

    /// Truncates each field to 255 bytes.
    pub fn new(address: &[u8], name: &[u8], user: &[u8]) -> Self {
        let mut bytes = Vec::new();
        for field in [address, name, user] {
            let len = u8::try_from(field.len()).unwrap_or(u8::MAX);
            bytes.push(len);
            bytes.extend_from_slice(&field[..len.into()]);
        }
        ClientLabel(bytes.into())
    }

    /// The inverse of [`Self::as_bytes`]. Malformed fields are unknown.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        ClientLabel(bytes[..bytes.len().min(Self::BYTES_MAX)].into())
    }

    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn is_unknown(&self) -> bool {
        self.0.is_empty()
    }

    /// The address, the name and the user; `None` for each that is empty or unknown.
    pub fn fields(&self) -> [Option<&[u8]>; 3] {
        let mut rest = &*self.0;
        std::array::from_fn(|_| {
            let (len, tail) = rest.split_first()?;
            let (field, tail) = tail.split_at_checked((*len).into())?;
            rest = tail;
            (!field.is_empty()).then_some(field)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_truncated_and_empty_ones_are_unknown() {
        let label = ClientLabel::new(b"10.0.0.1:5", b"", &[b'u'; 300]);
        let expected = [Some(&b"10.0.0.1:5"[..]), None, Some(&[b'u'; 255][..])];
        assert_eq!(ClientLabel::from_bytes(label.as_bytes()).fields(), expected);
        assert_eq!(ClientLabel::default().fields(), [None; 3]);
        assert_eq!(ClientLabel::from_bytes(b"\x09short").fields(), [None; 3]);
    }
}
