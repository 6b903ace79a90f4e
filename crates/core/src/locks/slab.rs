//! A slab: values addressed by index, with freed indexes reused.

/// A vector whose entries keep their index until they are removed.
#[derive(Debug)]
pub(super) struct Slab<T> {
    entries: Vec<Option<T>>,
    free: Vec<usize>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Slab { entries: Vec::new(), free: Vec::new() }
    }
}

impl<T> Slab<T> {
    /// Adds a value and returns its index.
    pub fn insert(&mut self, entry: T) -> usize {
        if let Some(index) = self.free.pop() {
            self.entries[index] = Some(entry);
            return index;
        }
        self.entries.push(Some(entry));
        self.entries.len() - 1
    }

    /// Removes a value. A large slab frees its memory when it becomes empty.
    pub fn remove(&mut self, index: usize) -> Option<T> {
        let entry = self.entries.get_mut(index)?.take()?;
        self.free.push(index);
        if self.free.len() == self.entries.len() {
            *self = Slab::default();
        }
        Some(entry)
    }

    /// Panics if the index is vacant.
    pub fn get(&self, index: usize) -> &T {
        self.entries[index].as_ref().expect("an index is used only while its entry exists")
    }

    /// Panics if the index is vacant.
    pub fn get_mut(&mut self, index: usize) -> &mut T {
        self.entries[index].as_mut().expect("an index is used only while its entry exists")
    }

    pub fn iter(&self) -> impl Iterator<Item = (usize, &T)> {
        self.entries.iter().enumerate().filter_map(|(index, entry)| Some((index, entry.as_ref()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_are_stable_and_reused() {
        let mut slab = Slab::default();
        let (a, b) = (slab.insert('a'), slab.insert('b'));
        assert_eq!((slab.remove(a), slab.remove(a)), (Some('a'), None));
        assert_eq!((slab.insert('c'), *slab.get(b)), (a, 'b'));
        *slab.get_mut(b) = 'd';
        assert_eq!(slab.iter().map(|(_, entry)| *entry).collect::<String>(), "cd");
        slab.remove(a);
        slab.remove(b);
        assert!(slab.entries.is_empty() && slab.free.is_empty());
    }
}
