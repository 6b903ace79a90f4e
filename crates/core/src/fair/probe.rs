//! What a read has shown about a lock key of any type.

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum KeyKind {
    #[default]
    Absent,
    String,
    Hash,
    SortedSet,
    Other,
    /// The key exists, and only its expiry was read.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyProbe {
    pub kind: KeyKind,
    /// The number of fields or members. It is 0 for an absent key, and 1 for other types.
    pub size: u32,
    /// `None` without an expiry.
    pub left_ms: Option<u64>,
    /// Bit `n` is set if the `n`th token of the request is the key's value, or one of its fields or members.
    pub stored_mask: u32,
    /// The first fields or members, if they were requested.
    pub members: Vec<Vec<u8>>,
    /// The value of a string, if it was read. A long one may be truncated.
    pub value: Option<Vec<u8>>,
}

impl KeyProbe {
    pub fn has_token(&self, index: usize) -> bool {
        self.stored_mask >> index & 1 == 1
    }

    /// Whether the key can have several holders.
    pub fn is_collection(&self) -> bool {
        matches!(self.kind, KeyKind::Hash | KeyKind::SortedSet)
    }
}
