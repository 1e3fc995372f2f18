//! LRU lists: doubly linked lists in the order of last use. All entries live in one table, and each operation takes
//! constant time.

/// The null index.
const NONE: u32 = u32::MAX;

/// A slab of entries. Each entry can be linked into at most one [`List`].
#[derive(Debug)]
pub(crate) struct Table<T> {
    entries: Vec<Option<Entry<T>>>,
    /// Positions without an entry.
    free: Vec<u32>,
}

#[derive(Debug)]
struct Entry<T> {
    value: T,
    older: u32,
    newer: u32,
}

/// Entries of one table, the least recently used first.
#[derive(Debug)]
pub(crate) struct List {
    oldest: u32,
    newest: u32,
    length: usize,
}

impl Default for List {
    fn default() -> Self {
        Self { oldest: NONE, newest: NONE, length: 0 }
    }
}

impl List {
    pub(crate) fn len(&self) -> usize {
        self.length
    }
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), free: Vec::new() }
    }
}

impl<T> Table<T> {
    /// Returns the number of slots in the table, both occupied and free.
    pub(crate) fn positions(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn get(&self, at: u32) -> Option<&T> {
        Some(&self.entries.get(at as usize)?.as_ref()?.value)
    }

    pub(crate) fn get_mut(&mut self, at: u32) -> Option<&mut T> {
        Some(&mut self.entry(at)?.value)
    }

    fn entry(&mut self, at: u32) -> Option<&mut Entry<T>> {
        self.entries.get_mut(at as usize)?.as_mut()
    }

    /// Adds an entry that is in no list, and returns its position.
    pub(crate) fn insert(&mut self, value: T) -> u32 {
        let entry = Some(Entry { value, older: NONE, newer: NONE });
        if let Some(at) = self.free.pop() {
            self.entries[at as usize] = entry;
            return at;
        }

        self.entries.push(entry);
        u32::try_from(self.entries.len() - 1).unwrap_or(NONE)
    }

    /// Removes an entry that is not linked into a list. Removing the last entry frees the table's memory.
    pub(crate) fn remove(&mut self, at: u32) -> Option<T> {
        let entry = self.entries.get_mut(at as usize)?.take()?;

        self.free.push(at);
        if self.free.len() == self.entries.len() {
            *self = Self::default();
        }

        Some(entry.value)
    }

    /// Appends an entry to a list as the most recently used one.
    pub(crate) fn link(&mut self, list: &mut List, at: u32) {
        let older = std::mem::replace(&mut list.newest, at);
        match self.entry(older) {
            Some(entry) => entry.newer = at,
            None => list.oldest = at,
        }

        if let Some(entry) = self.entry(at) {
            entry.older = older;
            entry.newer = NONE;
        }
        list.length += 1;
    }

    /// Takes the entry at position `at` out of `list`, which must contain it. The entry stays in the table.
    pub(crate) fn unlink(&mut self, list: &mut List, at: u32) {
        let Some(&mut Entry { older, newer, .. }) = self.entry(at) else { return };

        match self.entry(older) {
            Some(entry) => entry.newer = newer,
            None => list.oldest = newer,
        }
        match self.entry(newer) {
            Some(entry) => entry.older = older,
            None => list.newest = older,
        }

        list.length -= 1;
    }

    /// Returns the entries of a list with their positions, the least recently used first.
    pub(crate) fn iter<'a>(&'a self, list: &List) -> impl Iterator<Item = (u32, &'a T)> + use<'a, T> {
        let mut next = list.oldest;
        std::iter::from_fn(move || {
            let at = next;
            let entry = self.entries.get(at as usize)?.as_ref()?;
            next = entry.newer;
            Some((at, &entry.value))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_keep_the_order_of_use() {
        let mut table = Table::default();
        let mut list = List::default();
        let mut other = List::default();
        let values = |table: &Table<char>, list: &List| table.iter(list).map(|(_, value)| *value).collect::<String>();
        let all = ['a', 'b', 'c', 'd'].map(|value| table.insert(value));

        all.iter().for_each(|at| table.link(&mut list, *at));
        assert_eq!((values(&table, &list), list.len()), ("abcd".to_owned(), 4));

        for (at, remaining) in [(all[1], "acd"), (all[0], "cd"), (all[3], "c")] {
            table.unlink(&mut list, at);
            table.link(&mut other, at);
            assert_eq!(values(&table, &list), remaining);
        }
        assert_eq!((values(&table, &other), list.len(), other.len()), ("bad".to_owned(), 1, 3));

        table.unlink(&mut list, all[2]);
        assert_eq!((table.remove(all[2]), table.insert('e'), table.positions()), (Some('c'), all[2], 4));

        assert!(all.iter().all(|at| table.remove(*at).is_some()));
        assert_eq!((table.entries.capacity(), table.free.capacity()), (0, 0), "memory is freed with the last entry");
    }
}
