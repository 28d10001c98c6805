//! The values of maps.

use core::intrinsics::{AtomicOrdering, atomic_xadd};
use core::ops::{Deref, DerefMut};
use core::ptr::NonNull;

use aya_ebpf::maps::{Array, HashMap, LruHashMap, PerCpuArray};

/// A value in a map. As in any eBPF program, other CPUs can read and write it meanwhile, which Rust's
/// references do not allow for. No decision may therefore depend on two fields changing together. A
/// deleted value can be reused at once, so no mutable borrow may last across a deletion.
pub struct Value<T>(NonNull<T>);

impl<T> Value<T> {
    /// Looks a key up.
    pub fn find<K>(map: &impl Lookup<K, T>, key: K) -> Option<Self> {
        map.lookup(key).and_then(NonNull::new).map(Self)
    }
}

impl<T> Deref for Value<T> {
    type Target = T;

    fn deref(&self) -> &T {
        // SAFETY: the memory stays valid while the program runs, and any bytes are a valid value.
        unsafe { self.0.as_ref() }
    }
}

impl<T> DerefMut for Value<T> {
    fn deref_mut(&mut self) -> &mut T {
        // SAFETY: as above.
        unsafe { self.0.as_mut() }
    }
}

/// Adds to a counter in a map. It compiles only for an integer.
pub fn add_atomically<T: Copy>(counter: &mut T, amount: T) {
    // SAFETY: a reference is valid and aligned.
    unsafe { atomic_xadd::<T, T, { AtomicOrdering::Relaxed }>(counter, amount) };
}

/// The maps that return a pointer to a value. No other crate can name this trait, so
/// [`Value::find`] gets no other pointer.
pub trait Lookup<K, T> {
    fn lookup(&self, key: K) -> Option<*mut T>;
}

impl<K, T> Lookup<&K, T> for HashMap<K, T> {
    fn lookup(&self, key: &K) -> Option<*mut T> {
        self.get_ptr_mut(key)
    }
}

impl<K, T> Lookup<&K, T> for LruHashMap<K, T> {
    fn lookup(&self, key: &K) -> Option<*mut T> {
        self.get_ptr_mut(key)
    }
}

impl<T> Lookup<u32, T> for Array<T> {
    fn lookup(&self, index: u32) -> Option<*mut T> {
        self.get_ptr_mut(index)
    }
}

impl<T> Lookup<u32, T> for PerCpuArray<T> {
    fn lookup(&self, index: u32) -> Option<*mut T> {
        self.get_ptr_mut(index)
    }
}
