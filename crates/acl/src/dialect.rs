//! ACL behaviour that differs between server products and versions. Lockgate imitates its upstream.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ServerProduct {
    Redis,
    Valkey,
}

/// How a server stores the `sanitize-payload` flag, which makes `RESTORE` validate payloads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SanitizePayloadMode {
    /// `ACL LIST` shows `sanitize-payload` only after a rule has set it.
    ListedWhenSet,
    /// Every new user has `sanitize-payload`.
    OnByDefault,
    /// The server accepts the `sanitize-payload` rules but ignores them.
    Ignored,
}

/// How a server version parses, lists and enforces ACL rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Dialect {
    /// Whether `ACL LIST` shows command rules as they were given, minus overridden ones. Otherwise it derives them from the allowed
    /// commands.
    pub(crate) lists_rules_verbatim: bool,
    pub errors_include_user_name: bool,
    pub supports_db_rules: bool,
    /// Whether category rules skip module commands.
    pub(crate) categories_exclude_modules: bool,
    /// Whether a `(` inside an open selector starts a new selector and discards the open one.
    pub(crate) nested_paren_restarts_selector: bool,
    pub(crate) sanitize_payload: SanitizePayloadMode,
    /// Whether an unauthenticated client gets `NOAUTH` even for unknown commands, so that it cannot discover which commands exist.
    pub(crate) hides_commands_before_auth: bool,
}

impl Dialect {
    /// The ACL behaviour of Redis 7.0 and earlier.
    pub const REDIS_7_0: Dialect = Dialect {
        lists_rules_verbatim: false,
        errors_include_user_name: false,
        supports_db_rules: false,
        categories_exclude_modules: true,
        nested_paren_restarts_selector: true,
        sanitize_payload: SanitizePayloadMode::ListedWhenSet,
        hides_commands_before_auth: false,
    };
    /// The ACL behaviour of Redis 7.2 and later, and of Valkey before 9.1.
    pub const REDIS_7_2: Dialect = Dialect {
        lists_rules_verbatim: true,
        errors_include_user_name: true,
        supports_db_rules: false,
        categories_exclude_modules: false,
        nested_paren_restarts_selector: false,
        sanitize_payload: SanitizePayloadMode::OnByDefault,
        hides_commands_before_auth: false,
    };
    /// The ACL behaviour of Valkey 9.1 and later.
    pub const VALKEY_9_1: Dialect = Dialect {
        supports_db_rules: true,
        sanitize_payload: SanitizePayloadMode::Ignored,
        hides_commands_before_auth: true,
        ..Dialect::REDIS_7_2
    };
    /// The dialect used until the upstream is known. It accepts every rule that any server accepts.
    pub const NEWEST: Dialect = Dialect::VALKEY_9_1;

    /// Selects the dialect for the product and version reported by `INFO server`.
    pub const fn for_version(product: ServerProduct, major: u32, minor: u32) -> Dialect {
        match product {
            ServerProduct::Valkey if major > 9 || major == 9 && minor >= 1 => Dialect::VALKEY_9_1,
            ServerProduct::Redis if major < 7 || major == 7 && minor < 2 => Dialect::REDIS_7_0,
            ServerProduct::Redis | ServerProduct::Valkey => Dialect::REDIS_7_2,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_has_its_dialect() {
        assert_eq!(Dialect::for_version(ServerProduct::Redis, 6, 2), Dialect::REDIS_7_0);
        assert_eq!(Dialect::for_version(ServerProduct::Redis, 7, 0), Dialect::REDIS_7_0);
        assert_eq!(Dialect::for_version(ServerProduct::Redis, 8, 2), Dialect::REDIS_7_2);
        assert_eq!(Dialect::for_version(ServerProduct::Valkey, 8, 1), Dialect::REDIS_7_2);
        assert_eq!(Dialect::for_version(ServerProduct::Valkey, 9, 1), Dialect::VALKEY_9_1);
        assert_eq!(Dialect::for_version(ServerProduct::Valkey, 10, 0), Dialect::VALKEY_9_1);
    }
}
