//! The pattern of a family, from the name of one key.

use lockgate_core::detect::to_family_glob;

pub(super) fn is_separator(byte: &u8) -> bool {
    matches!(byte, b':' | b'/' | b'|' | b'=' | b'#' | b'{' | b'}')
}

/// The name with a `*` for each ID and each email address.
pub(super) fn pattern_of(name: &[u8]) -> Vec<u8> {
    let mut pattern = Vec::with_capacity(name.len());
    for part in to_family_glob(name).split_inclusive(is_separator) {
        let is_address = part.iter().skip(1).any(|byte| *byte == b'@');
        pattern.extend_from_slice(if is_address { b"*" } else { part });
        pattern.extend(part.last().filter(|last| is_address && is_separator(last)));
    }
    pattern
}

/// The pattern of all names that begin with the same word as `pattern`.
pub(super) fn first_word_pattern(pattern: &[u8]) -> Vec<u8> {
    let start = pattern.iter().position(|byte| byte.is_ascii_alphabetic()).unwrap_or(pattern.len());
    let end = pattern[start..].iter().position(|byte| byte.is_ascii_punctuation() && !b"*\\".contains(byte));
    [end.map_or(&[][..], |end| &pattern[..=start + end]), b"*"].concat()
}

const DIGIT: u8 = 1;
const HEX_LETTER: u8 = 2;
const OTHER_LETTER: u8 = 4;

const CLASS_OF_BYTE: [u8; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < table.len() {
        table[byte] = match byte as u8 {
            b'0'..=b'9' => DIGIT,
            b'a'..=b'f' | b'A'..=b'F' => HEX_LETTER,
            b'g'..=b'z' | b'G'..=b'Z' | 128.. => OTHER_LETTER,
            _ => 0,
        };
        byte += 1;
    }
    table
};

/// Hashes a name in one pass, ignoring decimal and hexadecimal numbers. Names with the same hash have the same pattern.
#[inline]
pub(super) fn shape_of(seed: u64, name: &[u8]) -> u64 {
    let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let end_word = |hash, before_word, classes| match classes & (DIGIT | OTHER_LETTER) {
        DIGIT => mix(before_word, b'0'),
        _ => mix(hash, classes & DIGIT),
    };
    let mut hash = seed;
    let mut before_word = seed;
    let mut classes = 0;
    for &byte in name {
        match CLASS_OF_BYTE[usize::from(byte)] {
            0 => {
                hash = mix(end_word(hash, before_word, classes), byte);
                (before_word, classes) = (hash, 0);
            }
            DIGIT => classes |= DIGIT,
            class => (hash, classes) = (mix(hash, byte | (classes & DIGIT) << 7), classes | class),
        }
    }
    end_word(hash, before_word, classes)
}
