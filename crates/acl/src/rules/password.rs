//! Password hashing and generation. As in Redis, passwords are stored as SHA-256 hashes and compared in constant time.

use ring::digest::{SHA256, digest};
use subtle::{Choice, ConstantTimeEq};

use super::rule::RuleError;
use lockgate_resp::protocol::number::parse_hex;

/// The SHA-256 hash of a password.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordHash([u8; 32]);

impl PasswordHash {
    pub fn from_password(password: &[u8]) -> Self {
        let mut hash = [0; 32];
        hash.copy_from_slice(digest(&SHA256, password).as_ref());
        PasswordHash(hash)
    }

    /// Parses 64 lowercase hex digits.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, RuleError> {
        let hash = parse_hex(text).filter(|_| !text.iter().any(u8::is_ascii_uppercase));
        hash.map(PasswordHash).ok_or(RuleError::BadHash)
    }

    pub fn hex(&self) -> String {
        hex(&self.0)
    }
}

impl std::fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PasswordHash(…)")
    }
}

/// Whether `password` matches any of `hashes`. Always compares all of them, so that timing reveals nothing.
pub(crate) fn matches_any_hash(password: &[u8], hashes: &[PasswordHash]) -> bool {
    let given = PasswordHash::from_password(password);
    hashes.iter().fold(Choice::from(0), |found, hash| found | hash.0.ct_eq(&given.0)).into()
}

pub const GENPASS_BITS_MAX: i64 = 4096;

/// Generates a hex password for `ACL GENPASS bits`, using `fill` for random bytes. Returns `None` if `bits` is out of range.
pub fn genpass(bits: i64, fill: impl FnOnce(&mut [u8])) -> Option<String> {
    if bits <= 0 || bits > GENPASS_BITS_MAX {
        return None;
    }
    let digits = usize::try_from(bits).ok()?.div_ceil(4);
    let mut random = vec![0; digits.div_ceil(2)];
    fill(&mut random);
    let mut text = hex(&random);
    text.truncate(digits);
    Some(text)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_round_trip_through_hex() {
        let hash = PasswordHash::from_password(b"x");
        assert_eq!(hash.hex(), "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881");
        assert_eq!(PasswordHash::parse(hash.hex().as_bytes()), Ok(hash.clone()));
        assert!(!format!("{hash:?}").contains("2d71"));
        for bad in ["", "2d", &hash.hex().to_uppercase(), &format!("{}g", &hash.hex()[1..])] {
            assert_eq!(PasswordHash::parse(bad.as_bytes()), Err(RuleError::BadHash), "{bad}");
        }
    }

    #[test]
    fn any_of_several_passwords_is_accepted() {
        let hashes = [PasswordHash::from_password(b"a"), PasswordHash::from_password(b"b")];
        assert!(matches_any_hash(b"a", &hashes) && matches_any_hash(b"b", &hashes));
        assert!(!matches_any_hash(b"c", &hashes) && !matches_any_hash(b"", &hashes) && !matches_any_hash(b"a", &[]));
    }

    #[test]
    fn a_generated_password_has_a_digit_for_four_bits() {
        let generate = |bits| genpass(bits, |bytes| bytes.fill(0xab));
        assert_eq!(generate(256).map(|text| text.len()), Some(64));
        assert_eq!(generate(5).as_deref(), Some("ab"));
        assert_eq!(generate(9).as_deref(), Some("aba"));
        assert_eq!(generate(1).as_deref(), Some("a"));
        assert_eq!(generate(4096).map(|text| text.len()), Some(1024));
        assert_eq!([generate(0), generate(-1), generate(4097)], [None, None, None]);
    }
}
