//! A wait in which the caller does the I/O for its own future, so that a request and its response cost one sleep.
//!
//! 1. The caller polls its future, which queues a request and wakes the task that sends it. The caller
//!    [holds](crate::held) that task.
//! 2. It claims the socket from the reactor, and runs the task and those that this wakes. The request leaves.
//! 3. It sleeps on the socket, and runs the tasks for whatever arrives, also for other callers.
//! 4. Once its future is woken, it gives the socket back, and polls again.
//!
//! Only one caller at a time has a claim. The others pass their tasks to the runtime, which gathers their requests in
//! few packets. They then sleep as in [`wait`](crate::wait), and so does a caller whose future wakes no such task.
//! Timers always fire on the runtime's thread.

use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use parking::{Parker, Unparker};

use crate::claim::{Awakening, Claim};
use crate::held::HeldTasks;
use crate::lock;
use crate::reactor::Reactor;

/// The longest claim. A caller that waits for longer, as for a lock, leaves the socket to callers that gain from it.
const CLAIM_TIME_MAX: Duration = Duration::from_millis(50);

/// Polls `future` on this thread until it is ready. Each poll must be short, as for [`HeldTasks::collect`].
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let output = block_on_for(Duration::MAX, HeldTasks::default(), pin!(future));
    output.unwrap_or_else(|| unreachable!("a wait without a deadline ends only with the future"))
}

/// Like [`block_on`], but returns `None` if `future` is not ready within `time`. It is polled at least once. `held` has
/// the tasks that an earlier poll has woken.
pub fn block_on_for<F: Future + ?Sized>(
    time: Duration,
    held: HeldTasks,
    mut future: Pin<&mut F>,
) -> Option<F::Output> {
    let mut output = None;
    let deadline = Instant::now().checked_add(time);
    poll_until(deadline, held, &mut |context| {
        future.as_mut().poll(context).map(|ready| output = Some(ready))
    });
    output
}

/// Calls `poll` whenever it is woken, until it is ready or `deadline` has passed.
fn poll_until(
    deadline: Option<Instant>,
    mut held: HeldTasks,
    poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<()>,
) {
    let parker = Parker::new();
    let caller = Arc::new(Caller {
        is_woken: AtomicBool::new(false),
        unparker: parker.unparker(),
        sleeps_on: Mutex::new(None),
    });
    let waker = Waker::from(caller.clone());

    while held.collect(|| poll(&mut Context::from_waker(&waker))).is_pending() {
        match held.reactor().and_then(Reactor::claim) {
            Some(claim) => caller.serve(&claim, &mut held, deadline),
            None => held.release(),
        }

        match deadline {
            None => parker.park(),
            Some(deadline) if Instant::now() < deadline => _ = parker.park_deadline(deadline),
            Some(_) => return,
        }
        caller.is_woken.store(false, Ordering::SeqCst);
    }
}

/// A waiting thread, and the waker of its future.
struct Caller {
    /// Whether the future has been woken since its latest poll began.
    is_woken: AtomicBool,
    unparker: Unparker,
    /// The reactor on whose socket the thread sleeps, if it does.
    sleeps_on: Mutex<Option<Arc<Reactor>>>,
}

impl Caller {
    /// Runs the `held` tasks, and then receives on the claimed socket until the future is woken or the claim must end.
    fn serve(&self, claim: &Claim, held: &mut HeldTasks, deadline: Option<Instant>) {
        let claim_end = Instant::now() + CLAIM_TIME_MAX;
        let until = deadline.map_or(claim_end, |deadline| deadline.min(claim_end));
        held.run();

        loop {
            match self.sleep(claim, until) {
                Awakening::Over => return,
                Awakening::Interrupted => {}
                Awakening::Readable => {
                    held.collect(|| claim.readiness.read.on_event());
                    held.run();

                    // Another thread has the task that reads. Until it has read, the socket would end every sleep.
                    if !claim.readiness.read.is_blocked() {
                        return;
                    }
                }
            }
        }
    }

    /// Sleeps on the claimed socket, unless the future is woken.
    fn sleep(&self, claim: &Claim, until: Instant) -> Awakening {
        // A waker either finds the reactor here, or has set the flag before it is read.
        *lock(&self.sleeps_on) = Some(claim.reactor.clone());
        let awakening =
            if self.is_woken.load(Ordering::SeqCst) { Awakening::Over } else { claim.wait(until) };
        *lock(&self.sleeps_on) = None;
        awakening
    }
}

impl Wake for Caller {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.unparker.unpark();

        let sleeps_on = lock(&self.sleeps_on).take();
        if let Some(reactor) = sleeps_on {
            reactor.ring_bell();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use std::thread::{self, ThreadId};

    use tokio::runtime::Builder;
    use tokio::sync::{mpsc, oneshot};

    use super::*;
    use crate::ParentOnly;
    use crate::held::{share_with_callers, without_holding, yield_now};
    use crate::runtime::{IoDriver, Runtime, boxed};
    use crate::socket::AsyncSocket;

    const PATIENCE: Duration = Duration::from_secs(60);

    /// A client whose task sends a byte for each call, and answers with the threads that sent it and received its echo.
    struct Client {
        runtime: Runtime,
        calls: mpsc::UnboundedSender<oneshot::Sender<[ThreadId; 2]>>,
    }

    impl Client {
        fn start() -> Self {
            let runtime =
                Runtime::start(Builder::new_multi_thread().worker_threads(1), IoDriver::Callers, || ())
                    .unwrap();
            let (ours, mut theirs) = UnixStream::pair().unwrap();
            ours.set_nonblocking(true).unwrap();
            thread::spawn(move || {
                // The pause lets the task find the socket empty.
                while theirs.read_exact(&mut [0]).is_ok() {
                    thread::sleep(Duration::from_micros(200));
                    _ = theirs.write_all(&[0]);
                }
            });

            let (calls, mut queued) = mpsc::unbounded_channel::<oneshot::Sender<_>>();
            runtime.handle().spawn(share_with_callers(boxed(async move {
                let socket = AsyncSocket::new(ParentOnly::adopt(ours)).unwrap();
                while let Some(answer) = queued.recv().await {
                    yield_now().await;
                    let sender = thread::current().id();
                    _ = socket.with(|mut socket| socket.write(&[0]));
                    _ = poll_fn(|context| socket.poll_read(context, |mut socket| socket.read(&mut [0])))
                        .await;
                    _ = answer.send([sender, thread::current().id()]);
                }
            })));
            Self { runtime, calls }
        }

        async fn call(&self) -> [ThreadId; 2] {
            let (answer, answered) = oneshot::channel();
            self.calls.send(answer).unwrap();
            answered.await.unwrap()
        }

        fn call_blocking(&self) -> [ThreadId; 2] {
            block_on_for(PATIENCE, HeldTasks::default(), pin!(self.call())).expect("no answer")
        }

        /// On a busy machine, the runtime may still be polling the task when a call begins.
        fn call_until_this_thread_does_the_io(&self) {
            assert!((0..10_000).any(|_| self.call_blocking() == [thread::current().id(); 2]));
        }

        fn claim(&self) -> Claim {
            self.call_until_this_thread_does_the_io();
            let _context = self.runtime.handle().enter();
            crate::runtime::current_reactor().unwrap().claim().unwrap()
        }
    }

    #[test]
    fn a_caller_sends_and_receives_itself_and_leaves_the_socket_to_the_reactor() {
        let client = Client::start();
        client.call_until_this_thread_does_the_io();

        let call = async { tokio::time::timeout(PATIENCE, client.call()).await };
        assert!(!client.runtime.handle().block_on(call).unwrap().contains(&thread::current().id()));
    }

    #[test]
    fn many_callers_get_their_answers() {
        let client = Client::start();
        thread::scope(|scope| {
            (0..8).for_each(|_| _ = scope.spawn(|| (0..50).for_each(|_| _ = client.call_blocking())))
        });
    }

    #[test]
    fn a_caller_inside_a_task_without_budget_gets_its_answer() {
        let client = Client::start();
        client.call_until_this_thread_does_the_io();

        Builder::new_current_thread().build().unwrap().block_on(async {
            while tokio::task::coop::has_budget_remaining() {
                tokio::task::coop::consume_budget().await;
            }
            let call = pin!(tokio::task::unconstrained(client.call()));
            assert!(block_on_for(PATIENCE, HeldTasks::default(), call).is_some());
        });
    }

    #[test]
    fn a_poll_that_blocks_gives_up_the_tasks_that_it_has_woken() {
        let client = Client::start();
        client.call_until_this_thread_does_the_io();

        block_on(async {
            let (answer, mut answered) = oneshot::channel();
            client.calls.send(answer).unwrap();
            let began = Instant::now();
            without_holding(|| {
                while answered.try_recv().is_err() {
                    assert!(began.elapsed() < PATIENCE);
                    thread::sleep(Duration::from_millis(1));
                }
            });
        });
    }

    #[test]
    fn a_wake_up_from_another_thread_ends_a_sleep_on_the_socket() {
        let client = Client::start();
        let claim = client.claim();
        let unparker = Parker::new().unparker();
        let caller =
            Arc::new(Caller { is_woken: AtomicBool::new(false), unparker, sleeps_on: Mutex::new(None) });

        thread::scope(|scope| {
            let sleeper = scope.spawn(|| caller.sleep(&claim, Instant::now() + PATIENCE));
            while lock(&caller.sleeps_on).is_none() {
                thread::yield_now();
            }
            let began = Instant::now();
            caller.clone().wake();
            sleeper.join().unwrap();
            assert!(began.elapsed() < PATIENCE / 2, "the sleep has run to its end");
        });
    }

    #[test]
    fn the_end_of_the_runtime_ends_a_sleep_on_the_socket() {
        let client = Client::start();
        let claim = client.claim();
        assert!(claim.reactor.claim().is_none(), "one claim at a time");

        let until = Instant::now() + PATIENCE;
        let sleeper = thread::spawn(move || while claim.wait(until) != Awakening::Over {});
        thread::sleep(Duration::from_millis(20));
        drop(client.runtime);
        sleeper.join().unwrap();
        assert!(Instant::now() < until, "the sleep has run to its end");
    }

    #[test]
    fn a_future_that_has_timed_out_is_woken_in_the_next_wait() {
        let (sender, mut receiver) = oneshot::channel();
        assert_eq!(
            block_on_for(Duration::from_millis(1), HeldTasks::default(), Pin::new(&mut receiver)),
            None
        );

        let mut sender = Some(sender);
        let send_after_first_poll = poll_fn(|context| {
            let polled = Pin::new(&mut receiver).poll(context);
            sender.take().map(|sender| thread::spawn(|| sender.send(7)));
            polled
        });
        assert_eq!(block_on(send_after_first_poll), Ok(7));
    }

    /// Python looks for Ctrl-C only between two waits.
    #[test]
    fn a_future_that_keeps_waking_itself_times_out() {
        let restless = poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        assert_eq!(block_on_for(Duration::from_millis(1), HeldTasks::default(), pin!(restless)), None);
    }
}
