//! The result of master discovery.

use std::sync::Arc;

use lockgate_config::url::{Address, Endpoint};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Master {
    At(Address),
    /// No master is known. The string gives the reason.
    Unknown(Arc<str>),
}

impl Master {
    /// The master's endpoint, with the credentials and database of `template`.
    pub fn endpoint(&self, template: &Endpoint) -> Endpoint {
        let address = match self {
            Master::At(address) => address.clone(),
            Master::Unknown(why) => Address::Unresolved(why.clone()),
        };
        Endpoint { address, ..template.clone() }
    }
}
