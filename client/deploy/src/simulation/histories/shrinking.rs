//! Shrinks a failing history, until it needs each of its events and settings.

use std::collections::BTreeSet;

use super::event::Event;
use super::player::{Playback, play};
use super::stack::Setting;

/// Returns a history that breaks the same rule as `failure`.
pub(super) fn shrink(mut failure: Playback) -> Playback {
    loop {
        let before = failure.events.clone();
        for length in [8, 4, 2, 1] {
            remove_events(&mut failure, length);
        }
        remove_settings(&mut failure);
        if failure.events == before {
            return failure;
        }
    }
}

fn remove_events(failure: &mut Playback, length: usize) {
    let mut start = 0;
    while start + length < failure.events.len() {
        let mut events = failure.events.clone();
        events.drain(start..start + length);
        if !adopt(failure, &events) {
            start += length;
        }
    }
}

/// Removes each setting from all files at once, which keeps equal files equal, or else from each.
fn remove_settings(failure: &mut Playback) {
    let mut settings: BTreeSet<Setting> = BTreeSet::new();
    for event in &failure.events {
        if let Event::Deploy(file) = event {
            settings.extend(file);
        }
    }
    for setting in settings {
        let single_files = (0..failure.events.len()).map(Some);
        for selected in [None].into_iter().chain(single_files) {
            let mut events = failure.events.clone();
            for (index, event) in events.iter_mut().enumerate() {
                if let Event::Deploy(file) = event
                    && selected.is_none_or(|selected| selected == index)
                {
                    file.retain(|other| *other != setting);
                }
            }
            if events != failure.events {
                adopt(failure, &events);
            }
        }
    }
}

/// Replaces `failure` if `events` break the same rule, and returns whether they do.
fn adopt(failure: &mut Playback, events: &[Event]) -> bool {
    let rule = |playback: &Playback| playback.violation.as_ref().map(|violation| violation.rule);
    let playback = play(events);
    let is_same = rule(&playback) == rule(failure);
    if is_same {
        *failure = playback;
    }
    is_same
}
