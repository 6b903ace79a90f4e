//! A case, and what it needs from the nodes that it runs on.

use lockgate_testkit::Profile;

use crate::exclusions::Exclusion;
use crate::fixture::Fixture;
use crate::upstream::UpstreamKind;

#[derive(Clone, Copy)]
pub struct Case {
    module: &'static str,
    function: &'static str,
    pub run: fn(&Fixture),
    /// The nodes' configuration. Cases with the same one share their nodes.
    pub config: &'static str,
    pub is_alone: bool,
    pub is_in_one_slot: bool,
    pub is_on_one_node: bool,
    managed_services: &'static [Profile],
    exclusion: Option<Exclusion>,
}

/// Defines a module's `CASES`. Each entry is a function, followed by calls of the methods of [`Case`].
macro_rules! cases {
    ($($function:ident $(.$method:ident($($argument:expr)?))*,)+) => {
        pub const CASES: &[crate::case::Case] = &[$(
            crate::case::Case::new(module_path!(), stringify!($function), $function)$(.$method($($argument)?))*,
        )+];
    };
}

impl Case {
    pub const fn new(module: &'static str, function: &'static str, run: fn(&Fixture)) -> Self {
        Case {
            module,
            function,
            run,
            config: "",
            is_alone: false,
            is_in_one_slot: false,
            is_on_one_node: false,
            managed_services: &[],
            exclusion: None,
        }
    }

    pub const fn with_config(self, config: &'static str) -> Self {
        Case { config, ..self }
    }

    /// Gives the case new nodes and an empty upstream, and sends its names as they are written. No other case runs meanwhile.
    pub const fn alone(self) -> Self {
        Case { is_alone: true, ..self }
    }

    /// Puts all keys of the case into one slot of a cluster.
    pub const fn in_one_slot(self) -> Self {
        Case { is_in_one_slot: true, ..self }
    }

    /// Connects all clients to one node, for what each node keeps or counts by itself. The other node is idle.
    pub const fn on_one_node(self) -> Self {
        Case { is_on_one_node: true, ..self }
    }

    /// Also runs the case on these of [`MANAGED_SERVICES`](crate::upstream::MANAGED_SERVICES).
    pub const fn also_on(self, managed_services: &'static [Profile]) -> Self {
        Case { managed_services, ..self }
    }

    /// Leaves out the upstream whose page has this exclusion.
    pub const fn except(self, exclusion: Exclusion) -> Self {
        assert!(self.exclusion.is_none(), "a case has one exclusion; split it");
        Case { exclusion: Some(exclusion), ..self }
    }

    /// For example `queue::position_counts_from_the_holder`.
    pub fn name(&self) -> String {
        format!("{}::{}", self.module.rsplit("::").next().unwrap(), self.function)
    }

    pub fn applies_to(&self, kind: UpstreamKind) -> bool {
        match kind {
            UpstreamKind::Managed(name) => self.managed_services.iter().any(|profile| profile.name == name),
            _ => self.exclusion.is_none_or(|exclusion| exclusion.upstream() != kind),
        }
    }
}
