//! The virtual clock and its event heap.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

/// Virtual time since the start of a run.
pub(crate) type Time = Duration;

/// Events in order of time. Simultaneous events keep the order in which they were scheduled.
pub(crate) struct Queue<E> {
    now: Time,
    /// Each event's time in nanoseconds, sequence number and index in `slots`. The events
    /// themselves are too large to move around in the heap.
    heap: BinaryHeap<Reverse<(u64, u64, usize)>>,
    slots: Vec<Option<E>>,
    free: Vec<usize>,
    scheduled: u64,
}

impl<E> Queue<E> {
    pub(crate) fn new() -> Self {
        let (heap, slots, free) = Default::default();
        Self { now: Time::ZERO, heap, slots, free, scheduled: 0 }
    }

    pub(crate) fn now(&self) -> Time {
        self.now
    }

    /// Schedules an event. A time in the past means now.
    pub(crate) fn push(&mut self, at: Time, event: E) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(event);
        self.scheduled += 1;
        self.heap.push(Reverse((at.max(self.now).as_nanos() as u64, self.scheduled, slot)));
    }

    /// Advances the clock to the next event and returns it. If none is due by `end`, advances the
    /// clock to `end`.
    pub(crate) fn pop(&mut self, end: Time) -> Option<E> {
        match self.heap.peek() {
            Some(&Reverse((at, _, slot))) if Time::from_nanos(at) <= end => {
                self.heap.pop();
                self.now = Time::from_nanos(at);
                self.free.push(slot);
                self.slots[slot].take()
            }
            _ => {
                self.now = end;
                None
            }
        }
    }
}
