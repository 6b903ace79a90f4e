//! Keeps a message between nodes within its limit.

/// Limit on the total size of the keys, owners and META in one RPC response.
pub const RPC_RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The longest prefix of `items` whose sizes add up to at most `bytes_max`.
pub fn take_up_to_bytes<T>(
    items: impl IntoIterator<Item = T>,
    bytes_max: usize,
    size: impl Fn(&T) -> usize,
) -> impl Iterator<Item = T> {
    let mut bytes = 0;
    items.into_iter().take_while(move |item| {
        bytes += size(item);
        bytes <= bytes_max
    })
}
