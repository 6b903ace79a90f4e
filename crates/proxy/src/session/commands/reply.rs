//! The result of a command that Lockgate executes itself.

pub struct LocalReply {
    pub reply: Vec<u8>,
    /// The command has ended its own client's connection, which is closed after the reply.
    pub closes_connection: bool,
}

impl From<Vec<u8>> for LocalReply {
    fn from(reply: Vec<u8>) -> Self {
        LocalReply { reply, closes_connection: false }
    }
}
