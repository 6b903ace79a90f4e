//! Authenticates node messages with a MAC under a shared secret, and adds the fields that prevent replays.
//!
//! On the wire, a message is a list: format version, sender ID, sender run ID, sender subscription ID, sequence number, recipient ID,
//! recipient subscription ID, body, MAC. A subscription ID is the start time of a node's current uninterrupted subscription.

use std::fmt;
use std::num::NonZeroU32;

use hmac::{Hmac, KeyInit, Mac};
use ring::pbkdf2;
use sha2::Sha256;

use crate::protocol::args::{args, encode_command};

/// The message format that this release writes.
const FORMAT: u64 = 1;
/// The newest format that this release reads. A new format is read for one release before it is written.
const READS: u64 = 1;
/// The secret is stretched, so that a captured message is of little use for guessing a weak one.
const ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).unwrap();
const SALT: &[u8] = b"lockgate: messages between nodes";
/// The number of fields before the MAC.
const FIELDS: usize = 8;

/// The HMAC key for node messages.
#[derive(Clone, PartialEq, Eq)]
pub struct Seal([u8; 64]);

impl fmt::Debug for Seal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Seal::default() { "without a secret" } else { "***" })
    }
}

impl Default for Seal {
    /// No secret: the MAC is only a checksum.
    fn default() -> Self {
        Seal([0; 64])
    }
}

/// A node and its current subscription. A message for an earlier subscription is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addressee<'a> {
    pub id: &'a str,
    pub hearing: u64,
}

/// A message body with its addressing and replay protection fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Letter<'a> {
    /// The sender's node ID.
    pub from: &'a str,
    /// The sender's run ID.
    pub instance: u64,
    /// The sender's subscription ID.
    pub hearing: u64,
    /// Increases with every message of the sender's run.
    pub number: u64,
    /// `None` for a broadcast.
    pub to: Option<Addressee<'a>>,
    pub body: &'a [u8],
}

/// Why a message was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unsealed {
    /// The MAC does not match, or the message is malformed.
    Forged,
    /// The message is authentic, but has this newer format.
    Newer(u64),
}

impl Seal {
    /// Derives the key from the nodes' shared secret. Takes several milliseconds.
    pub fn of(secret: &[u8]) -> Self {
        let mut key = [0; 64];
        // Derive one SHA-256 output; HMAC pads keys with zeros anyway.
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ROUNDS, SALT, secret, &mut key[..32]);
        Seal(key)
    }

    /// Encodes `envelope` and appends its MAC.
    pub fn close(&self, letter: &Letter<'_>) -> Vec<u8> {
        let Letter { from, instance, hearing, number, to, body } = letter;
        let to_hearing = to.map_or(0, |to| to.hearing);
        let [format, instance, hearing, number, to_hearing] =
            [FORMAT, *instance, *hearing, *number, to_hearing].map(|number| number.to_string().into_bytes());
        let to = to.map_or("", |to| to.id);
        let mut fields: Vec<&[u8]> =
            vec![&format, from.as_bytes(), &instance, &hearing, &number, to.as_bytes(), &to_hearing, body];
        let mac = self.mac(&fields).finalize().into_bytes();
        fields.push(&mac);
        let mut message = Vec::new();
        encode_command(&fields, &mut message);
        message
    }

    /// Verifies and decodes a message. No field is interpreted before the MAC has been checked.
    pub fn open<'a>(&self, message: &'a [u8]) -> Result<Letter<'a>, Unsealed> {
        let mut fields: Vec<&[u8]> = args(message).collect();
        let mac = fields.pop().ok_or(Unsealed::Forged)?;
        self.mac(&fields).verify_slice(mac).map_err(|_| Unsealed::Forged)?;
        let format = fields.first().and_then(|format| number(format)).ok_or(Unsealed::Forged)?;
        if format > READS {
            return Err(Unsealed::Newer(format));
        }
        read(&fields).ok_or(Unsealed::Forged)
    }

    fn mac(&self, fields: &[&[u8]]) -> Hmac<Sha256> {
        let mut all = Vec::new();
        encode_command(fields, &mut all);
        let mut mac = Hmac::<Sha256>::new(&self.0.into());
        mac.update(&all);
        mac
    }
}

fn read<'a>(fields: &[&'a [u8]]) -> Option<Letter<'a>> {
    let text = |at: usize| std::str::from_utf8(fields[at]).ok();
    if fields.len() < FIELDS {
        return None;
    }
    let to = match text(5)? {
        "" => None,
        id => Some(Addressee { id, hearing: number(fields[6])? }),
    };
    Some(Letter {
        from: text(1).filter(|from| !from.is_empty())?,
        instance: number(fields[2])?,
        hearing: number(fields[3])?,
        number: number(fields[4])?,
        to,
        body: fields[7],
    })
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn letter() -> Letter<'static> {
        let to = Some(Addressee { id: "b", hearing: 7 });
        Letter { from: "a", instance: 17, hearing: 18, number: 3, to, body: b"*1\r\n$3\r\nbye\r\n" }
    }

    #[test]
    fn a_letter_opens_under_the_seal_that_closed_it_and_under_no_other() {
        let seal = Seal::of(b"secret");
        for letter in [letter(), Letter { to: None, body: b"", ..letter() }] {
            let message = seal.close(&letter);
            assert_eq!(seal.open(&message), Ok(letter));
            assert_eq!(Seal::of(b"Secret").open(&message), Err(Unsealed::Forged));
            assert_eq!(Seal::default().open(&message), Err(Unsealed::Forged));
        }
    }

    #[test]
    fn no_byte_of_a_letter_can_be_changed() {
        let seal = Seal::default();
        let message = seal.close(&letter());
        for at in 0..message.len() {
            let mut changed = message.clone();
            changed[at] ^= 1;
            // The terminator after an argument is not covered by the MAC.
            assert!(seal.open(&changed).is_err() || seal.open(&changed) == Ok(letter()), "byte {at}");
            assert!(seal.open(&message[..at]).is_err());
        }
        assert_eq!(seal.open(b""), Err(Unsealed::Forged));
        assert_eq!(seal.open(b"*1\r\n$0\r\n\r\n"), Err(Unsealed::Forged));
    }

    #[test]
    fn a_later_form_is_known_as_such_if_it_is_genuine() {
        let seal = Seal::default();
        let fields: [&[u8]; 3] = [b"2", b"whatever", b"comes"];
        let mac = seal.mac(&fields).finalize().into_bytes();
        let mut message = Vec::new();
        encode_command(&[fields[0], fields[1], fields[2], &mac], &mut message);
        assert_eq!(seal.open(&message), Err(Unsealed::Newer(2)));
        let mut forged = Vec::new();
        encode_command(&[fields[0], fields[1], fields[2], &[0; 32]], &mut forged);
        assert_eq!(seal.open(&forged), Err(Unsealed::Forged));
    }

    #[test]
    fn a_seal_does_not_show_its_key() {
        assert_eq!(format!("{:?} {:?}", Seal::of(b"x"), Seal::default()), "*** without a secret");
    }
}
