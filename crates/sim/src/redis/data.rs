//! The simulated server's keyspace: values and their expiry times.

use std::collections::BTreeMap;

use super::reply::Reply;

/// The value of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoredValue {
    Text(Vec<u8>),
    /// The fields are in insertion order.
    Hash(Vec<Field>),
    SortedSet(Members),
}

/// The members of a sorted set and their scores, which are whole numbers.
pub type Members = BTreeMap<Vec<u8>, i64>;

/// A hash field's name and value.
pub type Field = (Vec<u8>, Vec<u8>);

/// A key's value and expiry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub value: StoredValue,
    pub expires_at_ms: Option<u64>,
}

pub const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

/// One logical database.
#[derive(Debug, Clone, Default)]
pub struct Database {
    keys: BTreeMap<Vec<u8>, Entry>,
    /// No key has an earlier expiry.
    earliest_expiry_ms: u64,
}

impl Database {
    /// Returns the keys that have expired. As in Redis, a key is still valid during the millisecond of its expiry time.
    pub fn expired_keys(&self, now_ms: u64) -> Vec<Vec<u8>> {
        let expired = self.keys.iter().filter(|(_, entry)| entry.expires_at_ms.is_some_and(|until| now_ms > until));
        expired.map(|(name, _)| name.clone()).collect()
    }

    pub fn may_have_expired_keys(&self, now_ms: u64) -> bool {
        now_ms > self.earliest_expiry_ms
    }

    pub fn update_earliest_expiry(&mut self) {
        self.earliest_expiry_ms = self.keys.values().filter_map(|entry| entry.expires_at_ms).min().unwrap_or(u64::MAX);
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub fn len(&self) -> usize {
        self.keys.len()
    }

    pub fn key_names(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.keys.keys()
    }

    pub fn remove(&mut self, key: &[u8]) -> Option<StoredValue> {
        self.keys.remove(key).map(|entry| entry.value)
    }

    pub fn entry(&self, key: &[u8]) -> Option<&Entry> {
        self.keys.get(key)
    }

    pub fn get(&self, key: &[u8]) -> Option<&StoredValue> {
        self.keys.get(key).map(|entry| &entry.value)
    }

    /// Returns the key's string value, or a `WRONGTYPE` error.
    pub fn get_string(&self, key: &[u8]) -> Result<Option<&[u8]>, Reply> {
        match self.get(key) {
            None => Ok(None),
            Some(StoredValue::Text(text)) => Ok(Some(text)),
            Some(_) => Err(Reply::Error(WRONG_TYPE.into())),
        }
    }

    /// Returns the key's hash fields (empty if the key is missing), or a `WRONGTYPE` error.
    pub fn get_hash(&self, key: &[u8]) -> Result<&[Field], Reply> {
        match self.get(key) {
            None => Ok(&[]),
            Some(StoredValue::Hash(fields)) => Ok(fields),
            Some(_) => Err(Reply::Error(WRONG_TYPE.into())),
        }
    }

    pub fn set(&mut self, key: &[u8], text: &[u8], expires_at_ms: Option<u64>) {
        self.insert(key, Entry { value: StoredValue::Text(text.to_vec()), expires_at_ms });
    }

    pub fn insert(&mut self, key: &[u8], entry: Entry) {
        self.earliest_expiry_ms = self.earliest_expiry_ms.min(entry.expires_at_ms.unwrap_or(u64::MAX));
        self.keys.insert(key.to_vec(), entry);
    }

    /// The key's expiry in Unix ms: `None` if the key is missing, `Some(None)` if it has no expiry.
    pub fn expires_at_ms(&self, key: &[u8]) -> Option<Option<u64>> {
        self.keys.get(key).map(|entry| entry.expires_at_ms)
    }

    /// Sets or clears a key's expiry. Returns whether the key exists.
    pub fn set_expiry(&mut self, key: &[u8], expires_at_ms: Option<u64>) -> bool {
        self.earliest_expiry_ms = self.earliest_expiry_ms.min(expires_at_ms.unwrap_or(u64::MAX));
        self.keys.get_mut(key).map(|entry| entry.expires_at_ms = expires_at_ms).is_some()
    }

    /// Sets a hash field. Returns 1 if the field is new, otherwise 0.
    pub fn set_field(&mut self, key: &[u8], field: &[u8], value: &[u8]) -> Result<i64, Reply> {
        let new = || Entry { value: StoredValue::Hash(Vec::new()), expires_at_ms: None };
        match &mut self.keys.entry(key.to_vec()).or_insert_with(new).value {
            StoredValue::Text(_) | StoredValue::SortedSet(_) => Err(Reply::Error(WRONG_TYPE.into())),
            StoredValue::Hash(fields) => match fields.iter_mut().find(|(name, _)| name == field) {
                Some((_, known)) => {
                    *known = value.to_vec();
                    Ok(0)
                }
                None => {
                    fields.push((field.to_vec(), value.to_vec()));
                    Ok(1)
                }
            },
        }
    }

    /// Runs `work` on the members of a sorted set, which exists for as long as it has any.
    pub fn with_members<T>(&mut self, key: &[u8], work: impl FnOnce(&mut Members) -> T) -> Result<T, Reply> {
        let new = || Entry { value: StoredValue::SortedSet(Members::new()), expires_at_ms: None };
        let StoredValue::SortedSet(members) = &mut self.keys.entry(key.to_vec()).or_insert_with(new).value else {
            return Err(Reply::Error(WRONG_TYPE.into()));
        };
        let outcome = work(members);
        if members.is_empty() {
            self.keys.remove(key);
        }
        Ok(outcome)
    }

    /// Removes a hash field, and the key if it was the last field. Returns 1 if the field existed, otherwise 0.
    pub fn remove_field(&mut self, key: &[u8], field: &[u8]) -> Result<i64, Reply> {
        let Some(entry) = self.keys.get_mut(key) else { return Ok(0) };
        let StoredValue::Hash(fields) = &mut entry.value else { return Err(Reply::Error(WRONG_TYPE.into())) };
        let before = fields.len();
        fields.retain(|(name, _)| name != field);
        let removed = before - fields.len();
        if fields.is_empty() {
            self.keys.remove(key);
        }
        Ok(removed as i64)
    }
}
