//! Descriptors that a forked child does not keep.
//!
//! The application may call `fork` without `exec`, so `O_CLOEXEC` is not enough. A child that kept the library's
//! descriptors would keep a lock after its holder's death, a port after its node has closed, or the disk blocks of a
//! deleted file.
//!
//! Every descriptor of the library is therefore wrapped in a [`ParentOnly`], which lists it in a registry while it is
//! open. Handlers installed with `pthread_atfork` then act on each fork:
//!
//! 1. Before the fork, the forking thread locks the registry.
//! 2. The parent unlocks the registry again.
//! 3. The child closes every listed descriptor, and increments a fork counter. By that counter, an [`Origin`]
//!    recognizes the values that the child has inherited and must not use.
//!
//! The list must be exact at the moment of a fork. So opening a descriptor and listing it happen together inside
//! [`without_forks`], as do closing it and removing it from the list. That function takes a read-write lock, the
//! *gate*, for reading, and step 1 takes it for writing. Threads that open descriptors thus delay a fork, but not each
//! other.
//!
//! The child only closes descriptors. It releases no file lock and shuts down no socket, because that would also affect
//! the parent, which shares the open file.
//!
//! The module has three more tools that a process needs around forks and descriptors. [`ForkGuarded`] is a value that a
//! child does not drop, and [`PerProcess`] a static that it does not inherit. And [`without_forks`] also fills any closed standard stream, so that no file of the library
//! gets its number.

#![allow(unsafe_code)] // a fork handler cannot be had without it; the argument stands beside each call

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::ops::{Deref, DerefMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, RwLockWriteGuard};

use rustix::fs::{FileType, Mode, OFlags, fstat};

use crate::lock;
use crate::wait::PollingRwLock;

/// How many forks lie between the process that installed the handlers and this one.
static FORK_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Identifies the process in which a value was created, by that process's fork count. A process id would not do,
/// because a child in a new PID namespace can have the same id as its parent.
///
/// For example, a file that is opened in the first process has the origin 0. In a child the count is 1, so the origin
/// differs from the count, and is an *ancestor* of the calling process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin(usize);

impl Origin {
    /// The origin of an inherited value.
    #[cfg(test)]
    pub(crate) const ANCESTOR: Self = Self(usize::MAX);

    /// Returns the origin of values that the calling process creates.
    pub fn current() -> Self {
        // Installing fails only if memory runs out. The next call tries again, and no descriptor is opened until a call
        // succeeds.
        let _retried_later = install_handlers();
        Self(FORK_COUNT.load(Ordering::Relaxed))
    }

    /// Returns whether the value was inherited, that is, whether the calling process is a fork of the origin. Costs one
    /// atomic load.
    #[inline]
    pub fn is_ancestor(self) -> bool {
        self.0 != FORK_COUNT.load(Ordering::Relaxed)
    }

    /// Checks that the calling process is the origin.
    ///
    /// # Errors
    /// The calling process is a fork of the origin.
    #[inline]
    pub fn check_is_current(self) -> io::Result<()> {
        if self.is_ancestor() {
            return Err(io::Error::other("it was opened before a fork: open it again in this process"));
        }
        Ok(())
    }
}

/// A value that is dropped only in the process that created it. A forked child leaks the value, because one of the
/// threads that the child lacks may have held a mutex in it.
#[derive(Clone, Debug)]
pub struct ForkGuarded<T> {
    /// The value, which is `None` only during the drop.
    value: Option<T>,
    /// The process that created the value.
    origin: Origin,
}

impl<T> ForkGuarded<T> {
    /// Guards `value`, which belongs to the calling process.
    pub fn new(value: T) -> Self {
        Self { value: Some(value), origin: Origin::current() }
    }

    /// Returns whether this process is a forked child of the process that created the value.
    #[inline]
    pub fn is_forked(&self) -> bool {
        self.origin.is_ancestor()
    }
}

impl<T> Deref for ForkGuarded<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.value.as_ref().unwrap_or_else(|| unreachable!("only the drop takes the value"))
    }
}

impl<T> DerefMut for ForkGuarded<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_mut().unwrap_or_else(|| unreachable!("only the drop takes the value"))
    }
}

impl<T> Drop for ForkGuarded<T> {
    fn drop(&mut self) {
        if self.is_forked() {
            std::mem::forget(self.value.take());
        }
    }
}

/// A static of which each process has its own value. A forked child starts with the default and never touches its parent's value,
/// whose locks may be held by threads that the child does not have.
#[derive(Debug)]
pub struct PerProcess<T> {
    /// The value and the process that created it. The pointer is null, or comes from a leaked box.
    current: AtomicPtr<(Origin, T)>,
    /// Makes the static `Send` and `Sync` only if `T` is, which the pointer alone would not.
    value: PhantomData<T>,
}

impl<T: Default + Send + Sync> PerProcess<T> {
    /// Creates the static. Its value is made by the first call of [`Self::get`].
    pub const fn new() -> Self {
        Self { current: AtomicPtr::new(std::ptr::null_mut()), value: PhantomData }
    }

    /// Returns the value of the calling process.
    pub fn get(&'static self) -> &'static T {
        loop {
            let current = self.current.load(Ordering::Acquire);
            // SAFETY: the pointer is null or comes from a box that is never freed, and only shared references to it are made.
            if let Some((origin, value)) = unsafe { current.as_ref() }
                && !origin.is_ancestor()
            {
                return value;
            }

            // This process has no value yet, so install one. A thread that loses the race leaks its default value, at
            // most once, and finds the winner's in the next iteration.
            let new = Box::into_raw(Box::new((Origin::current(), T::default())));
            let _lost = self.current.compare_exchange(current, new, Ordering::AcqRel, Ordering::Acquire);
        }
    }
}

impl<T: Default + Send + Sync> Default for PerProcess<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// The descriptors that a forked child must close.
#[derive(Default)]
struct Registry {
    /// Held shared during [`without_forks`], and exclusively during a fork.
    gate: PollingRwLock<()>,
    /// The descriptors of all open [`ParentOnly`] values. Changed only while the gate is held.
    descriptors: Mutex<BTreeSet<RawFd>>,
}

static REGISTRY: PerProcess<Registry> = PerProcess::new();

/// The guards of both locks of the [`Registry`]: the gate, and the list of descriptors.
type ForkGuards = (RwLockWriteGuard<'static, ()>, MutexGuard<'static, BTreeSet<RawFd>>);

// Neither value has a destructor, so both stay usable while the thread exits.
thread_local! {
    /// The locks that this thread holds while it forks.
    static FORK_GUARDS: Cell<Option<ManuallyDrop<ForkGuards>>> = const { Cell::new(None) };
    /// Whether this thread is within [`without_forks`]. Taking the gate again would deadlock with a fork that waits for it.
    static HOLDS_GATE: Cell<bool> = const { Cell::new(false) };
}

/// Locks the registry in the forking thread. If the handlers were installed twice, the second call keeps the guards of
/// the first.
extern "C" fn before_fork() {
    let lock_registry = || {
        let registry = REGISTRY.get();
        let gate = registry.gate.write();
        ManuallyDrop::new((gate, lock(&registry.descriptors)))
    };
    FORK_GUARDS.set(Some(FORK_GUARDS.take().unwrap_or_else(lock_registry)));
}

/// Unlocks the registry.
extern "C" fn after_fork_in_parent() {
    drop(FORK_GUARDS.take().map(ManuallyDrop::into_inner));
}

/// Closes the listed descriptors in the child. The inherited registry stays locked and is not freed, because the
/// allocator may not be usable yet. The child gets a new registry on first use.
extern "C" fn after_fork_in_child() {
    // If the handlers were installed twice, the second call finds no guards, and has nothing left to do.
    let Some(guards) = FORK_GUARDS.take() else { return };
    let (_gate, descriptors) = &*guards;

    FORK_COUNT.fetch_add(1, Ordering::Relaxed);
    for &descriptor in descriptors.iter() {
        // SAFETY: the call is async-signal-safe. The owner is a `ParentOnly`, which never closes the number in this process.
        unsafe { libc::close(descriptor) };
    }
}

/// Installs the fork handlers, unless that has been done.
///
/// Two threads may race and both install them, which the handlers tolerate. A lock would prevent the race, but a child
/// could inherit it in the locked state and wait for ever.
fn install_handlers() -> io::Result<()> {
    static ARE_INSTALLED: AtomicBool = AtomicBool::new(false);
    if ARE_INSTALLED.load(Ordering::Acquire) {
        return Ok(());
    }

    // SAFETY: the handlers take no arguments, do not unwind, and live as long as the code of this crate.
    let code = unsafe {
        libc::pthread_atfork(Some(before_fork), Some(after_fork_in_parent), Some(after_fork_in_child))
    };
    if code != 0 {
        return Err(io::Error::from_raw_os_error(code));
    }

    ARE_INSTALLED.store(true, Ordering::Release);
    Ok(())
}

/// Runs `work`, during which no thread of this process forks. A fork waits for `work`, so `work` must not wait for
/// another thread or process.
///
/// Use this directly for a descriptor that `work` both opens and closes, as when reading a file in `/proc`. Calls may
/// be nested.
pub fn without_forks<T>(work: impl FnOnce() -> T) -> T {
    let is_nested = HOLDS_GATE.get();
    holding_gate(|| {
        // `work` is about to open descriptors, which must not get the number of a standard stream.
        if !is_nested {
            fill_standard_streams();
        }
        work()
    })
}

/// Runs `work` as [`without_forks`] does, for work that opens no descriptor.
fn holding_gate<T>(work: impl FnOnce() -> T) -> T {
    /// Clears `HOLDS_GATE` when dropped, even if `work` panics.
    struct GateMark;

    impl Drop for GateMark {
        fn drop(&mut self) {
            HOLDS_GATE.set(false);
        }
    }

    // A nested call is already protected by the outer call's hold on the gate.
    let is_nested = HOLDS_GATE.replace(true);
    if is_nested {
        return work();
    }

    let _mark = GateMark;
    let _gate = REGISTRY.get().gate.read();
    work()
}

/// Puts `/dev/null` in the place of each standard stream that the program has closed, as a daemon may. The system gives out the
/// lowest free number, so a log segment could otherwise become standard output, and the program's next message would overwrite it.
fn fill_standard_streams() {
    #[cfg(target_os = "linux")]
    if are_standard_streams_surely_open() {
        return;
    }

    // SAFETY: the call only asks whether the number is open.
    let is_closed = |descriptor| unsafe { libc::fcntl(descriptor, libc::F_GETFD) } == -1;

    while (0..=libc::STDERR_FILENO).any(is_closed) {
        // Omit `CLOEXEC`, as for any standard stream. If there is no `/dev/null`, use a directory, which cannot be
        // written to.
        let null = rustix::fs::open("/dev/null", OFlags::RDWR, Mode::empty());
        let Ok(filler) = null.or_else(|_| rustix::fs::open("/", OFlags::RDONLY, Mode::empty())) else {
            return;
        };

        // Keep the filler open only if it took a standard number. Another thread may have filled the gap meanwhile.
        if filler.as_raw_fd() <= libc::STDERR_FILENO {
            std::mem::forget(filler);
        }
    }
}

/// Checks all three standard streams with one system call. May return `false` although they are open.
#[cfg(target_os = "linux")]
fn are_standard_streams_surely_open() -> bool {
    let mut streams = [0, 1, 2].map(|fd| libc::pollfd { fd, events: 0, revents: 0 });
    // SAFETY: the array has three elements, and the call does not wait.
    let is_answered = unsafe { libc::poll(streams.as_mut_ptr(), 3, 0) } >= 0;
    is_answered && streams.iter().all(|stream| stream.revents & libc::POLLNVAL == 0)
}

/// A file or socket that is closed in every forked child.
///
/// In the child, the descriptor's number may soon belong to another file. Dropping the value therefore does nothing
/// there. Code that a child can reach must call [`Self::get`], which fails in a child, instead of dereferencing the
/// value.
#[derive(Debug)]
pub struct ParentOnly<T> {
    /// The file or socket. `None` only while it is being dropped or converted.
    value: Option<T>,
    /// The one descriptor that the value owns.
    descriptor: RawFd,
    /// The process that opened the descriptor.
    origin: Origin,
}

impl<T: AsRawFd> ParentOnly<T> {
    /// Calls `open` and registers its descriptor, with no fork in between. `open` must not wait for another thread or
    /// process.
    ///
    /// # Errors
    /// `open` has failed, or the process is out of memory.
    pub fn open(open: impl FnOnce() -> io::Result<T>) -> io::Result<Self> {
        install_handlers()?;
        without_forks(|| open().map(Self::adopt))
    }

    /// Registers a descriptor that is already open.
    ///
    /// A child forked between the open and this call keeps the descriptor, unless both happen inside one
    /// [`without_forks`]. So prefer [`Self::open`], except where the open may wait for long, as with a named pipe.
    pub fn adopt(value: T) -> Self {
        let descriptor = value.as_raw_fd();
        without_forks(|| lock(&REGISTRY.get().descriptors).insert(descriptor));
        Self { value: Some(value), descriptor, origin: Origin::current() }
    }
}

impl<T> ParentOnly<T> {
    /// Returns the file or socket, if the calling process opened it.
    ///
    /// # Errors
    /// The calling process is a fork of the process that opened the descriptor.
    #[inline]
    pub fn get(&self) -> io::Result<&T> {
        self.origin.check_is_current()?;
        Ok(&**self)
    }

    /// Converts the value into another owner of the same descriptor. If `convert` fails, it must have closed the descriptor.
    ///
    /// # Errors
    /// `convert` has failed, or the calling process is a fork of the process that opened the descriptor.
    pub fn convert<U>(mut self, convert: impl FnOnce(T) -> io::Result<U>) -> io::Result<ParentOnly<U>> {
        self.origin.check_is_current()?;
        let value = self.value.take();
        let descriptor = self.descriptor;
        let origin = self.origin;

        without_forks(|| {
            // Take the descriptor off the list first, so that it stays off if the conversion fails or panics.
            let descriptors = &REGISTRY.get().descriptors;
            lock(descriptors).remove(&descriptor);
            let value = value.map(convert).transpose()?;
            lock(descriptors).insert(descriptor);
            Ok(ParentOnly { value, descriptor, origin })
        })
    }

    /// Frees the disk blocks of a deleted file ahead of the close. Does nothing for any other descriptor.
    ///
    /// Closing the last descriptor of a deleted file frees its blocks, which can take seconds. The close holds the
    /// gate, so a fork would wait that long, and so would every open that queues behind the fork. This method runs
    /// outside the gate, and replaces the file by an empty socket under the same number, which stays open and listed.
    /// If no descriptor is free for that socket, the work is left to the close.
    fn release_deleted_file(&self) {
        // SAFETY: the value owns the descriptor, and is alive in the process that opened it.
        let file = unsafe { BorrowedFd::borrow_raw(self.descriptor) };
        let is_deleted = fstat(file).is_ok_and(|found| {
            found.st_nlink == 0 && FileType::from_raw_mode(found.st_mode) == FileType::RegularFile
        });
        if !is_deleted {
            return;
        }

        let Ok(placeholder) = ParentOnly::open(UnixDatagram::unbound) else { return };
        // SAFETY: both descriptors are open and stay open, and nothing uses the value's again except to close it.
        unsafe {
            #[cfg(target_os = "linux")]
            libc::dup3(placeholder.descriptor, self.descriptor, libc::O_CLOEXEC);
            #[cfg(not(target_os = "linux"))]
            libc::dup2(placeholder.descriptor, self.descriptor);
        }
    }
}

impl ParentOnly<File> {
    /// Duplicates the descriptor, as [`File::try_clone`] does. The copy is closed in forked children too.
    ///
    /// # Errors
    /// The process is out of descriptors, or is a fork of the one that opened the file.
    pub fn try_clone(&self) -> io::Result<Self> {
        Self::open(|| self.get()?.try_clone())
    }
}

impl<T> Deref for ParentOnly<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.value.as_ref().unwrap_or_else(|| unreachable!("the value is taken only when this is consumed"))
    }
}

impl<T> DerefMut for ParentOnly<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_mut().unwrap_or_else(|| unreachable!("the value is taken only when this is consumed"))
    }
}

impl<T: AsFd> AsFd for ParentOnly<T> {
    /// Returns the descriptor. In a forked child, returns a number that no file can have, so that any system call on it
    /// fails.
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the number is not -1, and it is above every limit on open files.
        let no_file = || unsafe { BorrowedFd::borrow_raw(RawFd::MAX) };
        if self.origin.is_ancestor() { no_file() } else { T::as_fd(self) }
    }
}

impl<T: io::Read> io::Read for ParentOnly<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.origin.check_is_current()?;
        T::read(self, buffer)
    }
}

impl<T> Drop for ParentOnly<T> {
    fn drop(&mut self) {
        // Either `convert` has taken the descriptor, or the fork handler has already closed it.
        if self.value.is_none() || self.origin.is_ancestor() {
            std::mem::forget(self.value.take());
            return;
        }

        self.release_deleted_file();
        holding_gate(|| {
            lock(&REGISTRY.get().descriptors).remove(&self.descriptor);
            self.value = None;
        });
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    /// A value as a forked child finds it.
    fn inherited(file: File) -> ParentOnly<File> {
        let descriptor = file.as_raw_fd();
        ParentOnly { value: Some(file), descriptor, origin: Origin::ANCESTOR }
    }

    #[test]
    fn an_inherited_file_is_neither_used_nor_closed() {
        let (ours, mut theirs) = std::os::unix::net::UnixStream::pair().unwrap();
        let mut file = inherited(std::os::fd::OwnedFd::from(ours).into());
        assert!(file.get().unwrap_err().to_string().contains("fork"));
        assert!(file.read(&mut [0]).is_err() && file.try_clone().is_err() && fstat(&file).is_err());

        drop(file);
        theirs.set_nonblocking(true).unwrap();
        assert_eq!(theirs.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn a_deleted_file_is_released_before_its_number() {
        let named = tempfile::NamedTempFile::new().unwrap();
        let file = ParentOnly::open(|| named.reopen()).unwrap();
        let is_file = || {
            file.release_deleted_file();
            file.metadata().unwrap().is_file()
        };
        assert!(is_file());
        drop(named);
        assert!(!is_file());
    }

    #[test]
    fn an_open_within_another_does_not_wait_for_a_fork_that_waits_for_the_outer_one() {
        std::thread::scope(|scope| {
            without_forks(|| {
                scope.spawn(|| (before_fork(), after_fork_in_parent()));
                while !REGISTRY.get().gate.has_waiting_writer() {
                    std::thread::yield_now();
                }
                ParentOnly::open(tempfile::tempfile).unwrap();
            });
        });
    }
}
