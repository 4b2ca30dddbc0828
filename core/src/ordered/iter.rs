//! Iterators over the chunks of an ordered map.

use std::{slice, vec};

/// Defines an iterator over entries. It visits the partial chunk `first`, then the whole chunks in `middle`, and then
/// the partial chunk `last`.
macro_rules! iterator {
    ($(#[$doc:meta])* $name:ident<$($a:lifetime)?>, $entries:ty, $chunks:ty, $item:ty, $next:ident, $pair:expr) => {
        $(#[$doc])*
        #[derive(Debug)]
        pub struct $name<$($a,)? K, V> {
            first: $entries,
            middle: $chunks,
            last: $entries,
        }

        impl<$($a,)? K, V> Iterator for $name<$($a,)? K, V> {
            type Item = $item;

            fn next(&mut self) -> Option<$item> {
                loop {
                    if let Some(entry) = self.first.next() {
                        return Some($pair(entry));
                    }
                    match self.middle.next() {
                        Some(chunk) => self.first = chunk.$next(),
                        None => return self.last.next().map($pair),
                    }
                }
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                let middle: usize = self.middle.as_slice().iter().map(|chunk| chunk.len()).sum();
                let len = self.first.len() + middle + self.last.len();
                (len, Some(len))
            }
        }

        impl<$($a,)? K, V> DoubleEndedIterator for $name<$($a,)? K, V> {
            fn next_back(&mut self) -> Option<$item> {
                loop {
                    if let Some(entry) = self.last.next_back() {
                        return Some($pair(entry));
                    }
                    match self.middle.next_back() {
                        Some(chunk) => self.last = chunk.$next(),
                        None => return self.first.next_back().map($pair),
                    }
                }
            }
        }

        impl<$($a,)? K, V> ExactSizeIterator for $name<$($a,)? K, V> {}
    };
}

type Chunk<K, V> = Vec<(K, V)>;

iterator!(
    /// Iterates over references to the entries.
    Iter<'a>, slice::Iter<'a, (K, V)>, slice::Iter<'a, Chunk<K, V>>, (&'a K, &'a V), iter, |(key, value): &'a (K, V)| (key, value)
);
iterator!(
    /// Iterates over the entries, with mutable references to the values.
    IterMut<'a>, slice::IterMut<'a, (K, V)>, slice::IterMut<'a, Chunk<K, V>>, (&'a K, &'a mut V), iter_mut,
    |(key, value): &'a mut (K, V)| (&*key, value)
);
iterator!(
    /// Moves the entries out of the map.
    IntoIter<>, vec::IntoIter<(K, V)>, vec::IntoIter<Chunk<K, V>>, (K, V), into_iter, |entry| entry
);

impl<'a, K, V> Iter<'a, K, V> {
    pub(super) fn new(chunks: &'a [Chunk<K, V>]) -> Self {
        Self { first: [].iter(), middle: chunks.iter(), last: [].iter() }
    }

    /// Iterates over the positions `from..to`. A position is `(chunk, offset)`. `to` must not be before `from`.
    pub(super) fn between(chunks: &'a [Chunk<K, V>], from: (usize, usize), to: (usize, usize)) -> Self {
        let Some(first) = chunks.get(from.0) else { return Self::new(&[]) };
        if from.0 == to.0 {
            return Self { first: first[from.1..to.1].iter(), ..Self::new(&[]) };
        }
        let last = chunks.get(to.0).map_or(&[][..], |chunk| &chunk[..to.1]);
        Self { first: first[from.1..].iter(), middle: chunks[from.0 + 1..to.0].iter(), last: last.iter() }
    }
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { first: self.first.clone(), middle: self.middle.clone(), last: self.last.clone() }
    }
}

impl<'a, K, V> IterMut<'a, K, V> {
    pub(super) fn new(chunks: &'a mut [Chunk<K, V>]) -> Self {
        Self { first: [].iter_mut(), middle: chunks.iter_mut(), last: [].iter_mut() }
    }

    /// Iterates over the positions `from..to`. A position is `(chunk, offset)`. `to` must not be before `from`.
    pub(super) fn between(chunks: &'a mut [Chunk<K, V>], from: (usize, usize), to: (usize, usize)) -> Self {
        let (chunks, last) = chunks.split_at_mut(to.0);
        let last = last.first_mut().map_or(&mut [][..], |chunk| &mut chunk[..to.1]);
        match chunks.get_mut(from.0..).and_then(|chunks| chunks.split_first_mut()) {
            Some((first, middle)) => {
                Self { first: first[from.1..].iter_mut(), middle: middle.iter_mut(), last: last.iter_mut() }
            }
            None => Self { last: last.get_mut(from.1..).unwrap_or_default().iter_mut(), ..Self::new(&mut []) },
        }
    }
}

impl<K, V> IntoIter<K, V> {
    pub(super) fn new(chunks: Vec<Chunk<K, V>>) -> Self {
        Self { first: Vec::new().into_iter(), middle: chunks.into_iter(), last: Vec::new().into_iter() }
    }
}
