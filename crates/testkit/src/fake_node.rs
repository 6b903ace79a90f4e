//! Somebody who takes part in the talk of the nodes without being one: a node of another version, or an impostor.

use super::reply::Reply;
use super::server::RedisServer;
use super::wire::{Wire, command};
use lockgate_engine::signing::{MessageEnvelope, MessageRecipient, SigningKey};
use std::time::Duration;

const SUBSCRIPTION_ID: u64 = 1;

pub struct FakeNode {
    name: String,
    signing_key: SigningKey,
    /// What it says of its form: `format` and `reads`.
    format_version: String,
    subscriber: Wire,
    publisher: Wire,
    sequence: u64,
}

impl FakeNode {
    /// Without a secret, as a node before a server without a password.
    pub fn new(server: &RedisServer, name: &str, format_version: u64) -> Self {
        let mut subscriber = server.wire();
        subscriber.ask_line(&format!("SUBSCRIBE lockgate:node:{name}"));
        subscriber.frames(1);
        let format_version = format_version.to_string();
        FakeNode {
            name: name.into(),
            signing_key: SigningKey::default(),
            format_version,
            subscriber,
            publisher: server.wire(),
            sequence: 0,
        }
    }

    /// Says to all that it is there, and answers those who introduce themselves to it.
    pub fn send_heartbeat(&mut self) {
        self.publish(None, "alive");
        while let Ok(frame) = self.subscriber.try_frame(Duration::from_millis(30)) {
            let message = match Reply::parse(&frame).items() {
                [_, _, Reply::Bulk(message)] => message.clone(),
                other => panic!("a message was expected, not {other:?}"),
            };
            if let Ok(envelope) = self.signing_key.clone().verify(&message) {
                self.publish(
                    Some(MessageRecipient { id: envelope.from, subscription_id: envelope.subscription_id }),
                    "meet",
                );
            }
        }
    }

    fn publish(&mut self, to: Option<MessageRecipient<'_>>, message_type: &str) {
        let channel = to.map_or("lockgate:nodes".into(), |to| format!("lockgate:node:{}", to.id));
        let body = command(&[
            message_type,
            "format",
            &self.format_version,
            "reads",
            &self.format_version,
            "version",
            "9.0.0",
            "knows",
            "1",
        ]);
        self.sequence += 1;
        let envelope = MessageEnvelope {
            from: &self.name,
            run_id: 1,
            subscription_id: SUBSCRIPTION_ID,
            sequence: self.sequence,
            to,
            body: &body,
        };
        let message = self.signing_key.sign(&envelope);
        assert!(self.publisher.call(&[&b"PUBLISH"[..], channel.as_bytes(), &message]).starts_with(b":"));
    }
}
