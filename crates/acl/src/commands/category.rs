//! ACL command categories, stored as a bit set.

/// A bit set of ACL command categories, such as `@read`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Categories(u64);

impl Categories {
    pub(crate) const NONE: Categories = Categories(0);
    pub const KEYSPACE: Categories = Categories(1);
    pub(crate) const READ: Categories = Categories(1 << 1);
    pub(crate) const WRITE: Categories = Categories(1 << 2);

    pub const fn intersects(self, others: Categories) -> bool {
        self.0 & others.0 != 0
    }

    #[must_use]
    pub const fn union(self, others: Categories) -> Categories {
        Categories(self.0 | others.0)
    }
}

/// The built-in categories, in `ACL CAT` order.
const BUILTIN_CATEGORIES: [&str; 22] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
    // Lockgate's own category, for the `LOCK.*` commands.
    "lock",
];

/// The number of bits in [`Categories`].
const CATEGORIES_MAX: usize = 64;

/// Maps category names to bits: the standard categories, `lock`, and those added by the upstream's modules.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CategoryNames(Vec<Box<str>>);

impl Default for CategoryNames {
    fn default() -> Self {
        CategoryNames(BUILTIN_CATEGORIES.iter().map(|&name| name.into()).collect())
    }
}

impl CategoryNames {
    /// Looks up a category by name, without the `@` prefix and ignoring case.
    pub fn find(&self, name: &[u8]) -> Option<Categories> {
        let index = self.0.iter().position(|known| known.as_bytes().eq_ignore_ascii_case(name))?;
        Some(Categories(1 << index))
    }

    /// Like [`CategoryNames::find`], but registers an unknown name. Returns the empty set if the name is invalid or all 64 bits are in use.
    pub fn find_or_add(&mut self, name: &[u8]) -> Categories {
        if let Some(found) = self.find(name) {
            return found;
        }
        match std::str::from_utf8(name) {
            Ok(name) if self.0.len() < CATEGORIES_MAX && !name.is_empty() => {
                self.0.push(name.to_ascii_lowercase().into());
                Categories(1 << (self.0.len() - 1))
            }
            _ => Categories::NONE,
        }
    }

    /// Iterates over the names and their categories, in `ACL CAT` order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, Categories)> {
        self.0.iter().enumerate().map(|(index, name)| (&**name, Categories(1 << index)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_in_any_case_and_modules_may_add_theirs() {
        let mut names = CategoryNames::default();
        assert_eq!(names.find(b"ReAd"), Some(Categories::READ));
        assert_eq!(names.find(b"write"), Some(Categories::WRITE));
        assert_eq!(names.find(b"keyspace"), Some(Categories::KEYSPACE));
        assert_eq!(names.find(b"json"), None);
        let json = names.find_or_add(b"json");
        assert_eq!(names.find(b"json"), Some(json));
        for number in 0..100 {
            names.find_or_add(format!("more{number}").as_bytes());
        }
        assert_eq!(names.iter().count(), CATEGORIES_MAX);
        assert_eq!(names.find_or_add(b"toomany"), Categories::NONE);
    }
}
