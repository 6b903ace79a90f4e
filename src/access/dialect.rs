//! ACL behaviour that differs between server products and versions. Lockgate imitates its upstream.

/// The upstream's server product.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Product {
    Redis,
    Valkey,
}

/// How a server stores the `sanitize-payload` flag, which makes `RESTORE` validate payloads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Payload {
    /// The flag is listed only after a rule has set it.
    WhenSet,
    /// Every new user has `sanitize-payload`.
    FromTheStart,
    /// The rules are accepted and ignored.
    Forgotten,
}

/// How a server version parses, lists and enforces ACL rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Dialect {
    /// Whether command rules are listed as given, minus overridden ones. Otherwise they are recomputed from the allowed commands.
    pub keeps_rules: bool,
    /// Whether `NOPERM` errors include the user name.
    pub names_the_user: bool,
    /// Whether `db=` rules are supported.
    pub has_databases: bool,
    /// Whether category rules skip module commands.
    pub spares_modules: bool,
    /// Whether a `(` inside an open selector starts a new selector and discards the open one.
    pub brackets_begin_anew: bool,
    pub payload: Payload,
    /// Whether an unauthenticated client gets `NOAUTH` even for unknown commands, so that it cannot discover which commands exist.
    pub hides_commands: bool,
}

impl Dialect {
    /// Redis 7.0 and before.
    pub const REDIS_7_0: Dialect = Dialect {
        keeps_rules: false,
        names_the_user: false,
        has_databases: false,
        spares_modules: true,
        brackets_begin_anew: true,
        payload: Payload::WhenSet,
        hides_commands: false,
    };
    /// Redis from 7.2, and Valkey before 9.1.
    pub const REDIS_7_2: Dialect = Dialect {
        keeps_rules: true,
        names_the_user: true,
        has_databases: false,
        spares_modules: false,
        brackets_begin_anew: false,
        payload: Payload::FromTheStart,
        hides_commands: false,
    };
    /// Valkey from 9.1.
    pub const VALKEY_9_1: Dialect =
        Dialect { has_databases: true, payload: Payload::Forgotten, hides_commands: true, ..Dialect::REDIS_7_2 };
    /// The dialect used until the upstream is known. It accepts every rule that any server accepts.
    pub const NEWEST: Dialect = Dialect::VALKEY_9_1;

    /// Selects the dialect for the product and version reported by `INFO server`.
    pub const fn of(product: Product, major: u32, minor: u32) -> Dialect {
        match product {
            Product::Valkey if major > 9 || major == 9 && minor >= 1 => Dialect::VALKEY_9_1,
            Product::Redis if major < 7 || major == 7 && minor < 2 => Dialect::REDIS_7_0,
            Product::Redis | Product::Valkey => Dialect::REDIS_7_2,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_has_its_dialect() {
        assert_eq!(Dialect::of(Product::Redis, 6, 2), Dialect::REDIS_7_0);
        assert_eq!(Dialect::of(Product::Redis, 7, 0), Dialect::REDIS_7_0);
        assert_eq!(Dialect::of(Product::Redis, 8, 2), Dialect::REDIS_7_2);
        assert_eq!(Dialect::of(Product::Valkey, 8, 1), Dialect::REDIS_7_2);
        assert_eq!(Dialect::of(Product::Valkey, 9, 1), Dialect::VALKEY_9_1);
        assert_eq!(Dialect::of(Product::Valkey, 10, 0), Dialect::VALKEY_9_1);
    }
}
