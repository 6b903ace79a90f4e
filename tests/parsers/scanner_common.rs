//! Seeded random numbers and input mutations for the parser tests.

use std::env;

/// A seeded random number generator (splitmix64).
pub struct SeededRng(u64);

impl SeededRng {
    /// Returns a generator and its seed, which is `LOCKGATE_FUZZ_SEED` or a fixed default.
    pub fn seeded() -> (Self, u64) {
        let seed = number_from_env("LOCKGATE_FUZZ_SEED").unwrap_or(0x10C6_6A7E);
        (SeededRng(seed), seed)
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: usize) -> usize {
        (self.next_u64() % bound.max(1) as u64) as usize
    }

    pub fn one_in(&mut self, chances: usize) -> bool {
        self.below(chances) == 0
    }

    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len())]
    }

    /// Returns a random byte, biased towards those that are significant in RESP.
    pub fn byte(&mut self) -> u8 {
        if self.one_in(3) {
            self.next_u64() as u8
        } else {
            *self.pick(b"\r\n\0 \t\"'\\*$+-:_,#(!=%~>|?.;0123456789xna\x0b\xff")
        }
    }

    /// Applies a few random mutations to `bytes`.
    pub fn mutate(&mut self, bytes: &mut Vec<u8>) {
        for _ in 0..1 + self.below(3) {
            let at = self.below(bytes.len());
            let len = self.below((bytes.len() - at).min(12) + 1);
            match self.below(8) {
                _ if bytes.is_empty() => bytes.push(self.byte()),
                0 => bytes[at] = self.byte(),
                1 => bytes.insert(at, self.byte()),
                2 => drop(bytes.drain(at..at + len)),
                3 => bytes.truncate(at),
                4 => {
                    let copy = bytes[at..at + len].to_vec();
                    let to = self.below(bytes.len());
                    bytes.splice(to..to, copy);
                }
                5 => {
                    let number = *self.pick(&NUMBERS);
                    bytes.splice(at..at, number.bytes());
                }
                6 => {
                    let number = *self.pick(&NUMBERS);
                    // Replace the digits at this position.
                    let digits = bytes[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
                    bytes.splice(at..at + digits, number.bytes());
                }
                _ => bytes[at] ^= 1 << self.below(8),
            }
        }
    }

    /// Returns random chunk lengths that add up to `len`.
    pub fn chunk_lengths(&mut self, len: usize) -> Vec<usize> {
        let mut cuts = Vec::new();
        let mut left = len;
        let piece_max = *self.pick(&[1, 3, 17, 1000, usize::MAX]);
        while left > 0 {
            let chunk_len = 1 + self.below(left.min(piece_max));
            cuts.push(chunk_len);
            left -= chunk_len;
        }
        cuts
    }
}

const NUMBERS: [&str; 20] = [
    "0",
    "1",
    "-1",
    "2",
    "10",
    "11",
    "-0",
    "00",
    "+1",
    " 1",
    "-2",
    "16384",
    "16385",
    "536870912",
    "536870913",
    "2147483647",
    "2147483648",
    "9223372036854775807",
    "-9223372036854775808",
    "99999999999999999999999999",
];

/// Returns `LOCKGATE_FUZZ_ROUNDS`, or `default` if it is unset.
pub fn rounds(default: u64) -> u64 {
    number_from_env("LOCKGATE_FUZZ_ROUNDS").unwrap_or(default)
}

pub fn number_from_env(name: &str) -> Option<u64> {
    let text = env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is no number")))
}
