//! Command names as pairs of words, which compare in a few instructions whatever their case.

/// A lowercase command name of up to 16 bytes, zero-padded.
pub type PackedCommandName = [u64; 2];

pub const PACKED_NAME_MAX_BYTES: usize = 16;

/// Packs a name of up to 16 bytes into two lowercase `u64`s. A longer name gives zero. Uses overlapping reads instead of a
/// byte loop, because it runs for every command.
pub fn pack_command_name(name: &[u8]) -> PackedCommandName {
    let word = |at: usize| u64::from_le_bytes(name[at..at + 8].try_into().unwrap_or_default());
    let half = |at: usize| u64::from(u32::from_le_bytes(name[at..at + 4].try_into().unwrap_or_default()));
    let length = name.len();
    let words = match length {
        8 => [word(0), 0],
        9..=16 => [word(0), word(length - 8) >> (8 * (16 - length))],
        4..8 => [half(0) | half(length - 4) << (8 * (length - 4)), 0],
        1..4 => {
            let byte = |at: usize| u64::from(name[at]) << (8 * at);
            [byte(0) | byte(length / 2) | byte(length - 1), 0]
        }
        _ => [0, 0],
    };
    [lowercase_eight_bytes(words[0]), lowercase_eight_bytes(words[1])]
}

/// Lowercases eight ASCII bytes at once by setting bit 0x20 in those from `A` to `Z`.
fn lowercase_eight_bytes(word: u64) -> u64 {
    const ONES: u64 = u64::MAX / 255;
    let ascii = !word & (ONES * 0x80);
    let low = word & (ONES * 0x7f);
    let from_a = low + ONES * (0x80 - b'A' as u64);
    let past_z = low + ONES * (0x80 - b'Z' as u64 - 1);
    word | (from_a & !past_z & ascii) >> 2
}
