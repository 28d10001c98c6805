//! [`Shared`]: a copy-on-write value.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use types::Diff;

/// A value that its clones share until one of them is changed. Comparing clones that still share it
/// takes constant time.
#[derive(Clone, Default)]
pub struct Shared<T>(Arc<T>);

impl<T> Shared<T> {
    /// Wraps a value.
    pub fn new(value: T) -> Self {
        Self(Arc::new(value))
    }

    /// Whether the two share one value.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<T: PartialEq> Shared<T> {
    /// Replaces the value, unless the new one is equal. If it is equal, clones keep sharing the old
    /// value.
    pub(crate) fn set(&mut self, value: T) {
        if *self.0 != value {
            *self = Self::new(value);
        }
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

impl<T: Eq> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        self.ptr_eq(other) || *self.0 == *other.0
    }
}

impl<T: Eq> Eq for Shared<T> {}

impl<K, V, T: Diff<K, V>> Diff<K, V> for Shared<T> {
    fn changed<'a>(&'a self, current: &'a Self) -> impl Iterator<Item = (&'a K, [Option<&'a V>; 2])>
    where
        K: 'a,
        V: 'a,
    {
        (!self.ptr_eq(current)).then(|| T::changed(self, current)).into_iter().flatten()
    }
}

impl<A: PartialEq, const N: usize> PartialEq<[A; N]> for Shared<Vec<A>> {
    fn eq(&self, other: &[A; N]) -> bool {
        *self.0 == *other
    }
}

impl<T: fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<A, T: FromIterator<A>> FromIterator<A> for Shared<T> {
    fn from_iter<I: IntoIterator<Item = A>>(items: I) -> Self {
        Self::new(items.into_iter().collect())
    }
}

impl<A, T: FromIterator<A>, const N: usize> From<[A; N]> for Shared<T> {
    fn from(items: [A; N]) -> Self {
        items.into_iter().collect()
    }
}

impl<'a, T> IntoIterator for &'a Shared<T>
where
    &'a T: IntoIterator,
{
    type Item = <&'a T as IntoIterator>::Item;
    type IntoIter = <&'a T as IntoIterator>::IntoIter;

    fn into_iter(self) -> Self::IntoIter {
        IntoIterator::into_iter(&*self.0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// NaN differs from itself, so it shows whether the values were compared.
    #[test]
    fn a_diff_skips_a_shared_map() {
        let before = Shared::new(BTreeMap::from([(1, f32::NAN)]));
        let mut current = before.clone();
        assert_eq!(before.changed(&current).count(), 0);
        current.insert(2, 0.0);
        assert_eq!(before.changed(&current).count(), 2);
    }
}
