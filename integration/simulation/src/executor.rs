//! A single-threaded executor for one host's async code. It polls woken tasks in the order in which
//! they were spawned, because tokio's channels wake their waiters in a random order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};

use futures_util::future::LocalBoxFuture;

#[derive(Default)]
pub(crate) struct Executor {
    tasks: BTreeMap<u64, (LocalBoxFuture<'static, ()>, Waker)>,
    woken: Arc<Mutex<BTreeSet<u64>>>,
    spawned: u64,
}

struct TaskWaker {
    task: u64,
    woken: Arc<Mutex<BTreeSet<u64>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.woken.lock().expect("one thread").insert(self.task);
    }
}

impl Executor {
    pub(crate) fn spawn(&mut self, future: impl Future<Output = ()> + 'static) {
        self.spawned += 1;
        let (task, woken) = (self.spawned, self.woken.clone());
        let waker = Waker::from(Arc::new(TaskWaker { task, woken }));
        waker.wake_by_ref();
        self.tasks.insert(task, (Box::pin(future), waker));
    }

    /// Polls tasks until all of them wait.
    pub(crate) fn run(&mut self) {
        while let Some(task) = self.next_woken() {
            let Some((future, waker)) = self.tasks.get_mut(&task) else { continue };
            if future.as_mut().poll(&mut Context::from_waker(waker)).is_ready() {
                self.tasks.remove(&task);
            }
        }
    }

    fn next_woken(&self) -> Option<u64> {
        self.woken.lock().expect("one thread").pop_first()
    }
}
