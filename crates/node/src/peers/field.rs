//! How values are written as the arguments of a request, or the fields of a response.

use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{CallId, LockKey, OwnerId, PriorityLevel};
use lockgate_core::fair::{LockScriptShape, ScriptDigest};
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_core::recovery::SlotSet;
use lockgate_resp::protocol::args::encode_command;

/// The arguments of a request, or the fields of a response.
pub type RpcArgs = Vec<Vec<u8>>;

/// The arguments that have yet to be decoded.
pub type Args<'a> = std::slice::Iter<'a, Vec<u8>>;

pub trait Field: Sized {
    /// How many arguments the value has. It has no meaning for a list or an optional value.
    const WIDTH: usize = 1;

    fn encode(&self, args: &mut RpcArgs);

    /// Returns `None` if an argument is missing or malformed.
    fn decode(args: &mut Args<'_>) -> Option<Self>;

    fn to_args(&self) -> RpcArgs {
        let mut args = RpcArgs::new();
        self.encode(&mut args);
        args
    }
}

pub fn parse_number<T: FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

pub fn encode_number(number: impl ToString) -> Vec<u8> {
    number.to_string().into_bytes()
}

pub fn encode_resp_array(fields: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut body = Vec::new();
    encode_command(fields, &mut body);
    body
}

/// Implements [`Field`] for types that are one argument, given how to write it and how to read it.
macro_rules! single_arguments {
    ($($type:ty: $encode:expr, $decode:expr;)*) => {$(
        impl Field for $type {
            fn encode(&self, args: &mut RpcArgs) {
                let encode: fn(&Self) -> Vec<u8> = $encode;
                args.push(encode(self));
            }

            fn decode(args: &mut Args<'_>) -> Option<Self> {
                let decode: fn(&[u8]) -> Option<Self> = $decode;
                decode(args.next()?)
            }
        }
    )*};
}

single_arguments! {
    u16: |number| encode_number(number), parse_number;
    u32: |number| encode_number(number), parse_number;
    u64: |number| encode_number(number), parse_number;
    usize: |number| encode_number(number), parse_number;
    bool: |flag| encode_number(u8::from(*flag)), |arg| Some(arg == b"1");
    Vec<u8>: Vec::clone, |arg| Some(arg.to_vec());
    Arc<[u8]>: |bytes| bytes.to_vec(), |arg| Some(arg.into());
    IpAddr: |address| address.to_string().into_bytes(), parse_number;
    String: |text| text.as_bytes().to_vec(), |arg| String::from_utf8(arg.to_vec()).ok();
    ScriptDigest: |digest| digest.to_vec(), |arg| arg.try_into().ok();
    CallId: |call| encode_number(call.0), |arg| parse_number(arg).map(CallId);
    OwnerId: |owner| owner.as_bytes().to_vec(), OwnerId::new;
    PriorityLevel: |level| encode_number(level.number()), PriorityLevel::parse;
    WaiterRank: |rank| WaiterRank::encode(rank).into_bytes(), WaiterRank::parse;
    ClientLabel: |client| client.as_bytes().to_vec(), |arg| Some(ClientLabel::from_bytes(arg));
    SlotSet: |slots| slots.to_string().into_bytes(), |arg| SlotSet::parse(str::from_utf8(arg).ok()?);
    Numbers: Numbers::to_text, Numbers::parse;
}

/// Numbers in one argument, with spaces between them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Numbers(pub Vec<u64>);

impl Numbers {
    pub fn to_text(&self) -> Vec<u8> {
        self.0.iter().map(u64::to_string).collect::<Vec<_>>().join(" ").into_bytes()
    }

    pub fn parse(text: &[u8]) -> Option<Numbers> {
        str::from_utf8(text).ok()?.split_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>().map(Numbers)
    }
}

/// The response that only says that a request has been handled.
impl Field for () {
    const WIDTH: usize = 0;

    fn encode(&self, _: &mut RpcArgs) {}

    fn decode(_: &mut Args<'_>) -> Option<Self> {
        Some(())
    }
}

/// Declares structs whose fields are written one after another.
macro_rules! records {
    ($($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $type,)*
        }

        impl Field for $name {
            const WIDTH: usize = 0 $(+ <$type as Field>::WIDTH)*;

            fn encode(&self, args: &mut RpcArgs) {
                $(Field::encode(&self.$field, args);)*
            }

            fn decode(args: &mut Args<'_>) -> Option<Self> {
                Some($name { $($field: Field::decode(args)?,)* })
            }
        }
    )*};
}
pub(super) use records;

impl Field for LockKey {
    const WIDTH: usize = 2;

    fn encode(&self, args: &mut RpcArgs) {
        args.extend([encode_number(self.db), self.name.to_vec()]);
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        Some(LockKey::new(parse_number(args.next()?)?, args.next()?))
    }
}

impl Field for QueuePosition {
    const WIDTH: usize = 2;

    fn encode(&self, args: &mut RpcArgs) {
        args.extend([self.arrival_us, self.first_call_id.0].map(encode_number));
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        Some(QueuePosition { arrival_us: Field::decode(args)?, first_call_id: Field::decode(args)? })
    }
}

impl Field for LockScriptShape {
    const WIDTH: usize = 3;

    fn encode(&self, args: &mut RpcArgs) {
        args.extend(self.to_words());
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        LockScriptShape::from_words(&[args.next()?, args.next()?, args.next()?])
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    const WIDTH: usize = A::WIDTH + B::WIDTH;

    fn encode(&self, args: &mut RpcArgs) {
        self.0.encode(args);
        self.1.encode(args);
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        Some((A::decode(args)?, B::decode(args)?))
    }
}

/// A list has all the remaining arguments.
impl<T: Field> Field for Vec<T> {
    fn encode(&self, args: &mut RpcArgs) {
        self.iter().for_each(|item| item.encode(args));
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        std::iter::from_fn(|| (args.len() > 0).then(|| T::decode(args))).collect()
    }
}

/// A list that has all the remaining arguments, and skips a row that is malformed. So a later version can add a new kind of row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rows<T>(pub Vec<T>);

impl<T: Field> Field for Rows<T> {
    fn encode(&self, args: &mut RpcArgs) {
        self.0.encode(args);
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        let rows = std::mem::take(args).as_slice().chunks_exact(T::WIDTH);
        Some(Rows(rows.filter_map(|row| T::decode(&mut row.iter())).collect()))
    }
}

/// `None` is left out, so an optional value comes last. A malformed one is read as `None`.
impl<T: Field> Field for Option<T> {
    fn encode(&self, args: &mut RpcArgs) {
        if let Some(value) = self {
            value.encode(args);
        }
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        Some(T::decode(args))
    }
}

/// An optional value that keeps its place: `None` is written as empty arguments. A malformed one is read as `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OrEmpty<T>(pub Option<T>);

impl<T: Field> Field for OrEmpty<T> {
    const WIDTH: usize = T::WIDTH;

    fn encode(&self, args: &mut RpcArgs) {
        match &self.0 {
            Some(value) => value.encode(args),
            None => args.resize(args.len() + T::WIDTH, Vec::new()),
        }
    }

    fn decode(args: &mut Args<'_>) -> Option<Self> {
        let (own, rest) = args.as_slice().split_at(T::WIDTH.min(args.len()));
        *args = rest.iter();
        Some(OrEmpty(T::decode(&mut own.iter())))
    }
}
