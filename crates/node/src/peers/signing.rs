//! Authenticates node messages with a MAC under a shared secret, and adds the fields that prevent replays.
//!
//! On the wire, a message is a list: format version, sender ID, sender run ID, sender subscription ID, sequence number, recipient ID,
//! recipient subscription ID, body, MAC. A subscription ID is the start time of a node's current uninterrupted subscription.

use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;

use lockgate_resp::protocol::args::args;
use ring::{hmac, pbkdf2};
use subtle::ConstantTimeEq;

use super::field::{encode_number, encode_resp_array, parse_number};

const MESSAGE_FORMAT_VERSION: u64 = 1;
/// The newest format that this release reads. A new format is read for one release before it is written.
const READABLE_MESSAGE_FORMAT_MAX: u64 = 1;
/// A short message has half of the MAC, which is the least that RFC 2104 recommends.
const SHORT_MAC_BYTES: usize = 16;
/// The secret is stretched, so that a captured message is of little use for guessing a weak one.
const PBKDF2_ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).unwrap();
const PBKDF2_SALT: &[u8] = b"lockgate: messages between nodes";

/// The HMAC key for node messages.
#[derive(Clone, PartialEq, Eq)]
pub struct SigningKey([u8; 64]);

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == SigningKey::default() { "without a secret" } else { "***" })
    }
}

impl Default for SigningKey {
    /// The all-zero key, used when no secret is configured. The MAC is then only a checksum.
    fn default() -> Self {
        SigningKey([0; 64])
    }
}

/// A node and its current subscription. A message for an earlier subscription is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageRecipient<'a> {
    pub id: &'a str,
    pub subscription_id: u64,
}

/// A message body with its sender, recipient and replay protection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageEnvelope<'a> {
    pub from: &'a str,
    pub run_id: u64,
    pub subscription_id: u64,
    /// Increases with every message that the sender has sent since it started.
    pub sequence: u64,
    /// `None` for a broadcast.
    pub to: Option<MessageRecipient<'a>>,
    pub body: &'a [u8],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignatureError {
    /// The MAC does not match, or the message is malformed.
    InvalidMac,
    /// The message is authentic, but its format version, given here, is too new to read.
    UnsupportedFormat(u64),
}

impl SigningKey {
    /// Derives the key from the nodes' shared secret. Takes several milliseconds.
    pub fn from_secret(secret: &[u8]) -> Self {
        let mut key = [0; 64];
        // Derive one SHA-256 output; HMAC pads keys with zeros anyway.
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, PBKDF2_ROUNDS, PBKDF2_SALT, secret, &mut key[..32]);
        SigningKey(key)
    }

    /// Encodes `envelope` and appends its MAC.
    pub fn sign(&self, envelope: &MessageEnvelope<'_>) -> Vec<u8> {
        let MessageEnvelope { from, run_id, subscription_id, sequence, to, body } = *envelope;
        let (to, to_subscription) = to.map_or(("", 0), |to| (to.id, to.subscription_id));
        let [format, run, subscription, sequence, to_subscription] =
            [MESSAGE_FORMAT_VERSION, run_id, subscription_id, sequence, to_subscription].map(encode_number);
        let fields: [&[u8]; 8] =
            [&format, from.as_bytes(), &run, &subscription, &sequence, to.as_bytes(), &to_subscription, body];
        encode_resp_array(&[&fields[..], &[self.mac(&fields).as_ref()]].concat())
    }

    /// Verifies and decodes a message. No field is interpreted before the MAC has been checked.
    pub fn verify<'a>(&self, message: &'a [u8]) -> Result<MessageEnvelope<'a>, SignatureError> {
        let fields: Vec<&[u8]> = args(message).collect();
        let is_signed = |fields: &[&[u8]]| {
            let verify =
                |(mac, signed): (&&[u8], _)| hmac::verify(&self.hmac_key(), &encode_resp_array(signed), mac).is_ok();
            fields.split_last().is_some_and(verify)
        };
        // The last field may be a second MAC under another key.
        let without_last = &fields[..fields.len().saturating_sub(1)];
        let signed = [&fields[..], without_last]
            .into_iter()
            .find(|fields| is_signed(fields))
            .ok_or(SignatureError::InvalidMac)?;
        let fields = &signed[..signed.len() - 1];
        let format = fields.first().and_then(|format| parse_number(format)).ok_or(SignatureError::InvalidMac)?;
        if format > READABLE_MESSAGE_FORMAT_MAX {
            return Err(SignatureError::UnsupportedFormat(format));
        }
        parse_envelope(fields).ok_or(SignatureError::InvalidMac)
    }

    /// Appends the MAC to a short message. The message's first byte distinguishes it from the RESP array that [`Self::sign`] authenticates.
    pub(super) fn sign_short(&self, message: &[u8]) -> Vec<u8> {
        [message, &hmac::sign(&self.hmac_key(), message).as_ref()[..SHORT_MAC_BYTES]].concat()
    }

    fn verify_short<'a>(&self, signed: &'a [u8]) -> Option<&'a [u8]> {
        let (message, _) = signed.split_last_chunk::<SHORT_MAC_BYTES>()?;
        bool::from(self.sign_short(message).ct_eq(signed)).then_some(message)
    }

    fn mac(&self, fields: &[&[u8]]) -> hmac::Tag {
        hmac::sign(&self.hmac_key(), &encode_resp_array(fields))
    }

    fn hmac_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }
}

/// The keys of a node whose secret is a password that rotates. Nodes notice that at different times, so a message then has a MAC for each
/// key. The older key's comes last, where a node of format 1, which never rotates, expects it.
#[derive(Debug, Clone, Default)]
pub(super) struct SigningKeys {
    pub current: SigningKey,
    pub previous: Option<SigningKey>,
    /// The further entries of `nodes.secret`, which only verify.
    pub others: Arc<[SigningKey]>,
}

impl SigningKeys {
    fn accepted(&self) -> impl Iterator<Item = &SigningKey> {
        std::iter::once(&self.current).chain(&self.previous).chain(&*self.others)
    }

    pub fn verify_short<'a>(&self, signed: &'a [u8]) -> Option<&'a [u8]> {
        self.accepted().find_map(|key| key.verify_short(signed))
    }

    pub fn sign(&self, envelope: &MessageEnvelope<'_>) -> Vec<u8> {
        let message = self.current.sign(envelope);
        let Some(previous) = &self.previous else { return message };
        let fields: Vec<&[u8]> = args(&message).collect();
        encode_resp_array(&[&fields[..], &[previous.mac(&fields).as_ref()]].concat())
    }

    pub fn verify<'a>(&self, message: &'a [u8]) -> Result<MessageEnvelope<'a>, SignatureError> {
        let mut results = self.accepted().map(|key| key.verify(message));
        results
            .find(|result| !matches!(result, Err(SignatureError::InvalidMac)))
            .unwrap_or(Err(SignatureError::InvalidMac))
    }
}

fn parse_envelope<'a>(fields: &[&'a [u8]]) -> Option<MessageEnvelope<'a>> {
    let &[_, from, run_id, subscription_id, sequence, to, to_subscription_id, body, ..] = fields else { return None };
    let to = match std::str::from_utf8(to).ok()? {
        "" => None,
        id => Some(MessageRecipient { id, subscription_id: parse_number(to_subscription_id)? }),
    };
    Some(MessageEnvelope {
        from: std::str::from_utf8(from).ok().filter(|from| !from.is_empty())?,
        run_id: parse_number(run_id)?,
        subscription_id: parse_number(subscription_id)?,
        sequence: parse_number(sequence)?,
        to,
        body,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_understand_each_other_while_their_key_rotates() {
        let [old, new, other] = [1, 2, 3].map(|byte| SigningKey([byte; 64]));
        let rotating = SigningKeys { current: new.clone(), previous: Some(old.clone()), ..SigningKeys::default() };
        let message = rotating.sign(&envelope());
        for key in [old, new] {
            assert_eq!(
                (key.verify(&message), rotating.verify(&key.sign(&envelope()))),
                (Ok(envelope()), Ok(envelope()))
            );
        }
        assert_eq!(other.verify(&message), Err(SignatureError::InvalidMac));
    }

    fn envelope() -> MessageEnvelope<'static> {
        let to = Some(MessageRecipient { id: "b", subscription_id: 7 });
        MessageEnvelope { from: "a", run_id: 17, subscription_id: 18, sequence: 3, to, body: b"*1\r\n$3\r\nbye\r\n" }
    }

    #[test]
    fn a_message_verifies_only_with_its_signing_key() {
        let signing_key = SigningKey::from_secret(b"secret");
        for envelope in [envelope(), MessageEnvelope { to: None, body: b"", ..envelope() }] {
            let message = signing_key.sign(&envelope);
            assert_eq!(signing_key.verify(&message), Ok(envelope));
            assert_eq!(SigningKey::from_secret(b"Secret").verify(&message), Err(SignatureError::InvalidMac));
            assert_eq!(SigningKey::default().verify(&message), Err(SignatureError::InvalidMac));
        }
    }

    #[test]
    fn tampering_is_detected() {
        let signing_key = SigningKey::default();
        let message = signing_key.sign(&envelope());
        for at in 0..message.len() {
            let mut changed = message.clone();
            changed[at] ^= 1;
            // The terminator after an argument is not covered by the MAC.
            assert!(
                signing_key.verify(&changed).is_err() || signing_key.verify(&changed) == Ok(envelope()),
                "byte {at}"
            );
            assert!(signing_key.verify(&message[..at]).is_err());
        }
        assert_eq!(signing_key.verify(b""), Err(SignatureError::InvalidMac));
        assert_eq!(signing_key.verify(b"*1\r\n$0\r\n\r\n"), Err(SignatureError::InvalidMac));
    }

    #[test]
    fn a_newer_format_is_recognized_if_its_mac_is_valid() {
        let signing_key = SigningKey::default();
        let fields: [&[u8]; 3] = [b"2", b"whatever", b"comes"];
        let mac = signing_key.mac(&fields);
        let message = encode_resp_array(&[fields[0], fields[1], fields[2], mac.as_ref()]);
        assert_eq!(signing_key.verify(&message), Err(SignatureError::UnsupportedFormat(2)));
        let forged = encode_resp_array(&[fields[0], fields[1], fields[2], &[0; 32]]);
        assert_eq!(signing_key.verify(&forged), Err(SignatureError::InvalidMac));
    }

    #[test]
    fn debug_output_hides_the_key() {
        assert_eq!(format!("{:?} {:?}", SigningKey::from_secret(b"x"), SigningKey::default()), "*** without a secret");
    }
}
