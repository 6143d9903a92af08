//! Memory that one process writes, and that other processes read without a lock or a system call. Only Linux has it.
//!
//! It is a file without a name, which has a header and three *arenas* of equal size. One arena has words, and the other two
//! have bytes. Only what the writer has allocated takes memory.
//!
//! The memory lasts for as long as any process maps it, even after its writer has died. So readers enter it in a *ledger*,
//! from which a writer learns how much earlier memory is left. The ledger consists of shared locks on ranges of a
//! directory, which end with their holders. A lock's start names its *line*, and its length is the capacity in KiB.
//!
//! # Invariants
//!
//! 1. **The file keeps its size.** It is sealed before it is shared, and a reader checks the seals. So no access inside the
//!    mapping raises `SIGBUS`.
//! 2. **Only the creator's mapping can write,** by another seal, and only its one [`SharedMemoryWriter`] does.
//! 3. **A word is only ever accessed atomically.**
//! 4. **A byte below its arena's published end never changes,** and no slice reaches beyond that end.
//! 5. **A forked child has no mapping.** [`SharedMemory::is_writer_alive`] is false there, and the drop does nothing.
//! 6. **The header names the thread of the [`Lifeline`] only while that thread lives.** That word is a robust futex, which
//!    Linux clears before it frees a dead process's file locks. So no process can take the writer's place before that.
//! 7. **The list by which Linux finds that futex lies in the header too, which is never swapped out.** The list of a pthread
//!    mutex lies in private memory, which an out-of-memory killer may free before the thread has ended.

#![allow(unsafe_code)] // the standard library has neither shared mappings nor robust futexes

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, Ordering, fence};
use std::sync::{Arc, OnceLock};

use crate::fork::{Origin, ParentOnly};

/// The header's words 0 and 1 are the published ends of the two arenas of bytes.
const HEADER_BYTES: usize = 4_096;
/// The header's word with the id of the lifeline's thread, on a cache line of its own.
const OWNER_WORD: usize = 32;
/// The bits of a robust futex that name its owner.
const OWNER_BITS: u32 = 0x3fff_ffff;
/// The largest arena, whose offsets must fit a word.
const ARENA_BYTES_MAX: usize = 1 << 30;
/// An arena is given memory in steps of at least this size.
const RESERVATION_BYTES: usize = 32 << 10;

/// The number of lines in a ledger.
const LEDGER_LINES: u32 = 32;
/// The distance between the starts of two lines, whose locks must not touch.
const LEDGER_STRIDE: u32 = 2 * (ARENA_BYTES_MAX >> 10) as u32;

/// Returns the capacity in bytes of the memory on each line of the ledger of `directory`, or 0 for a free line.
///
/// # Errors
/// The directory has no locks on ranges.
pub fn read_ledger(directory: BorrowedFd<'_>) -> io::Result<Vec<u64>> {
    let read_line = |line| Ok(system::locked_length(directory, line * LEDGER_STRIDE)? << 10);
    (0..LEDGER_LINES).map(read_line).collect()
}

/// One of the two arenas of bytes.
#[derive(Clone, Copy, Debug)]
pub enum Arena {
    /// The first.
    Keys = 0,
    /// The second.
    Values = 1,
}

/// A mapping of the memory.
#[derive(Debug)]
pub struct SharedMemory {
    base: NonNull<u8>,
    arena_bytes: usize,
    origin: Origin,
    /// The open directory whose lock enters this mapping in the ledger.
    ledger_entry: OnceLock<ParentOnly<File>>,
}

// SAFETY: by invariants 3 and 4, all access through a shared reference is atomic or reads bytes that never change.
unsafe impl Send for SharedMemory {}
// SAFETY: as for `Send`.
unsafe impl Sync for SharedMemory {}

impl SharedMemory {
    /// Maps the memory that another process has sent, for reading.
    ///
    /// # Errors
    /// The file is no such memory, the address space is limited, or a system call has failed.
    pub fn open(file: BorrowedFd<'_>) -> io::Result<Self> {
        system::check_sealed(file)?;
        let length = usize::try_from(rustix::fs::fstat(file)?.st_size).unwrap_or_default();
        let arena_bytes = length.saturating_sub(HEADER_BYTES) / 3;
        if arena_bytes == 0 || arena_bytes > ARENA_BYTES_MAX || !arena_bytes.is_multiple_of(HEADER_BYTES) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Self::map(file, arena_bytes, false)
    }

    fn map(file: BorrowedFd<'_>, arena_bytes: usize, writes: bool) -> io::Result<Self> {
        let origin = Origin::current();
        let base = crate::without_forks(|| system::map(file, HEADER_BYTES + 3 * arena_bytes, writes))?;
        Ok(Self { base, arena_bytes, origin, ledger_entry: OnceLock::new() })
    }

    /// Enters the memory on `line` of the ledger of `directory`, until it is unmapped. The directory must be newly opened.
    ///
    /// # Errors
    /// There is no such line, the memory is entered already, or the directory has no locks on ranges.
    pub fn enter_in_ledger(&self, directory: ParentOnly<File>, line: u32) -> io::Result<()> {
        if line >= LEDGER_LINES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        system::lock_range(directory.as_fd(), line * LEDGER_STRIDE, (self.arena_bytes >> 10) as u32)?;
        self.ledger_entry.set(directory).map_err(|_| io::ErrorKind::AlreadyExists.into())
    }

    /// Returns the word with this `number`, counted from the start of the header, unless it lies behind the arena of words.
    #[inline]
    fn atomic(&self, number: usize) -> Option<&AtomicU32> {
        // SAFETY: the word is aligned and inside the mapping, and invariant 3 holds for it.
        (number < (HEADER_BYTES + self.arena_bytes) / 4)
            .then(|| unsafe { &*self.base.as_ptr().cast::<AtomicU32>().add(number) })
    }

    #[inline]
    fn load(&self, number: usize) -> Option<u32> {
        // Memory that is mapped read-only allows only relaxed loads.
        let word = self.atomic(number)?.load(Ordering::Relaxed);
        fence(Ordering::Acquire);
        Some(word)
    }

    /// Returns a word of the arena of words, or `None` if there is no such word. The caller then also sees all that the
    /// writer did before it stored that word.
    #[inline]
    pub fn word(&self, at: u32) -> Option<u32> {
        self.load(HEADER_BYTES / 4 + at as usize)
    }

    /// Returns the number of words in their arena.
    pub fn word_count(&self) -> u32 {
        (self.arena_bytes / 4) as u32
    }

    /// Returns `length` bytes of `arena`, or `None` unless the writer has appended them all.
    #[inline]
    pub fn bytes(&self, arena: Arena, at: u32, length: u32) -> Option<&[u8]> {
        let end = (self.load(arena as usize)? as usize).min(self.arena_bytes);
        // SAFETY: the bytes are inside the mapping, and never change by invariant 4.
        (at.checked_add(length)? as usize <= end).then(|| unsafe {
            std::slice::from_raw_parts(
                self.base.as_ptr().add(self.start_of(arena) + at as usize),
                length as usize,
            )
        })
    }

    /// Returns whether the writer still holds its [`Lifeline`]. Ask this before any other use in a process that may be a fork.
    #[inline]
    pub fn is_writer_alive(&self) -> bool {
        !self.is_inherited() && self.load(OWNER_WORD).is_some_and(|word| word & OWNER_BITS != 0)
    }

    /// Returns whether this process is a fork of the one that has mapped the memory.
    #[inline]
    pub fn is_inherited(&self) -> bool {
        self.origin.is_ancestor()
    }

    fn start_of(&self, arena: Arena) -> usize {
        HEADER_BYTES + (1 + arena as usize) * self.arena_bytes
    }

    #[inline]
    fn store(&self, number: usize, word: u32) {
        if let Some(atomic) = self.atomic(number) {
            atomic.store(word, Ordering::Release);
        }
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        if !self.is_inherited() {
            // SAFETY: this is the whole mapping, and every slice of it has borrowed `self`.
            unsafe { libc::munmap(self.base.as_ptr().cast(), HEADER_BYTES + 3 * self.arena_bytes) };
        }
    }
}

/// Tells readers that the writer is alive, until it is dropped or its thread ends. Meanwhile that thread must not use a
/// robust pthread mutex.
#[derive(Debug)]
pub struct Lifeline {
    memory: Arc<SharedMemory>,
    /// The robust list that the thread had before. The pointer also keeps the lifeline on that thread.
    former_list: *const (),
}

thread_local! {
    /// Whether this thread holds a lifeline. Linux keeps only one robust list for each thread.
    static HOLDS_LIFELINE: Cell<bool> = const { Cell::new(false) };
}

impl Drop for Lifeline {
    fn drop(&mut self) {
        if !self.memory.is_inherited() {
            self.memory.store(OWNER_WORD, 0);
            // SAFETY: the C library has registered that list for this very thread.
            unsafe { system::set_robust_list(self.former_list) };
        }
        HOLDS_LIFELINE.set(false);
    }
}

/// The one writer of the memory. Its allocations fail with [`io::ErrorKind::StorageFull`] at its capacity.
#[derive(Debug)]
pub struct SharedMemoryWriter {
    memory: Arc<SharedMemory>,
    file: Arc<ParentOnly<File>>,
    /// The bytes that are allocated, and those that have memory: of the keys, the values and the words.
    ends: [usize; 3],
    reserved: [usize; 3],
}

impl SharedMemoryWriter {
    /// Creates memory whose three arenas together hold about `capacity` bytes. The calling thread holds its lifeline.
    ///
    /// # Errors
    /// The system has no such memory, a limit of the process forbids it, the thread holds another lifeline, or a system call
    /// has failed.
    pub fn create(capacity: usize) -> io::Result<(Self, Lifeline)> {
        let arena_bytes = capacity.clamp(1, ARENA_BYTES_MAX).next_multiple_of(RESERVATION_BYTES);
        let file = ParentOnly::open(|| system::create((HEADER_BYTES + 3 * arena_bytes) as u64))?;
        let memory = Arc::new(SharedMemory::map(file.as_fd(), arena_bytes, true)?);
        system::seal(file.as_fd())?;
        system::reserve(file.as_fd(), 0, HEADER_BYTES)?;

        if HOLDS_LIFELINE.get() {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let former_list = system::become_owner(&memory).ok_or(io::ErrorKind::Unsupported)?;
        HOLDS_LIFELINE.set(true);
        let lifeline = Lifeline { memory: memory.clone(), former_list };
        Ok((Self { memory, file: Arc::new(file), ends: [0; 3], reserved: [0; 3] }, lifeline))
    }

    /// Returns the writer's own mapping.
    pub fn memory(&self) -> &Arc<SharedMemory> {
        &self.memory
    }

    /// Returns the file, which gives another process no way to change the memory.
    pub fn file(&self) -> &Arc<ParentOnly<File>> {
        &self.file
    }

    /// Stores a word that was allocated. A reader that loads it also sees all earlier stores and appends.
    #[inline]
    pub fn store(&self, at: u32, word: u32) {
        self.memory.store(HEADER_BYTES / 4 + at as usize, word);
    }

    /// Allocates `count` words, which are 0, and returns the number of the first.
    ///
    /// # Errors
    /// The capacity is reached, or the system is out of memory.
    #[inline]
    pub fn allocate_words(&mut self, count: usize) -> io::Result<u32> {
        Ok((self.allocate(2, HEADER_BYTES, count.saturating_mul(4))? / 4) as u32)
    }

    /// Appends `bytes` to `arena`, and returns their offset.
    ///
    /// # Errors
    /// As [`Self::allocate_words`].
    #[inline]
    pub fn append(&mut self, arena: Arena, bytes: &[u8]) -> io::Result<u32> {
        let start = self.memory.start_of(arena);
        let at = self.allocate(arena as usize, start, bytes.len())?;
        // SAFETY: the place is inside the writable mapping and behind the published end, so no slice has it.
        unsafe {
            self.memory.base.as_ptr().add(start + at).copy_from_nonoverlapping(bytes.as_ptr(), bytes.len())
        };
        self.memory.store(arena as usize, self.ends[arena as usize] as u32);
        Ok(at as u32)
    }

    /// Returns the offset of `length` more bytes in the arena `part`, which begins at `start`. They lie within that arena.
    #[inline]
    fn allocate(&mut self, part: usize, start: usize, length: usize) -> io::Result<usize> {
        let at = self.ends[part];
        let end = at.saturating_add(length);
        if end > self.reserved[part] {
            self.reserve(part, start, end)?;
        }
        self.ends[part] = end;
        Ok(at)
    }

    /// Gives an arena memory up to `end`. A write to a page without memory could only fail by a signal.
    #[cold]
    fn reserve(&mut self, part: usize, start: usize, end: usize) -> io::Result<()> {
        self.memory.origin.check_is_current()?;
        let from = self.reserved[part];
        let free = self.memory.arena_bytes - self.reserved.iter().sum::<usize>();
        if end - from > free {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let step = (end - from).max(from.min(free) / 8).next_multiple_of(RESERVATION_BYTES).min(free);
        system::reserve(self.file.as_fd(), start + from, step)?;
        self.reserved[part] += step;
        Ok(())
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::os::fd::AsRawFd;

    use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags};
    use rustix::process::{Resource, getrlimit};

    use super::{BorrowedFd, File, HEADER_BYTES, NonNull, OWNER_WORD, SharedMemory, io};

    /// The header's byte at which the robust list begins. Its head has three fields, and its one entry follows.
    const LIST_AT: usize = 256;
    const LIST_HEAD_BYTES: usize = 3 * size_of::<usize>();
    const SEALS: SealFlags =
        SealFlags::SHRINK.union(SealFlags::GROW).union(SealFlags::FUTURE_WRITE).union(SealFlags::SEAL);

    fn check_unlimited(resource: Resource) -> io::Result<()> {
        if getrlimit(resource).current.is_some() { Err(io::ErrorKind::Unsupported.into()) } else { Ok(()) }
    }

    pub(super) fn create(length: u64) -> io::Result<File> {
        // Exceeding this limit ends the process.
        check_unlimited(Resource::Fsize)?;
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = File::from(rustix::fs::memfd_create("raftmap-view", flags)?);
        file.set_len(length)?;
        Ok(file)
    }

    pub(super) fn seal(file: BorrowedFd<'_>) -> io::Result<()> {
        Ok(rustix::fs::fcntl_add_seals(file, SEALS)?)
    }

    pub(super) fn check_sealed(file: BorrowedFd<'_>) -> io::Result<()> {
        let is_sealed = rustix::fs::fcntl_get_seals(file)?.contains(SEALS);
        if is_sealed { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    pub(super) fn reserve(file: BorrowedFd<'_>, at: usize, length: usize) -> io::Result<()> {
        Ok(rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, at as u64, length as u64)?)
    }

    pub(super) fn map(file: BorrowedFd<'_>, length: usize, writes: bool) -> io::Result<NonNull<u8>> {
        // The mapping would take what the program has set aside for its own allocations.
        check_unlimited(Resource::As)?;
        let access = if writes { libc::PROT_READ | libc::PROT_WRITE } else { libc::PROT_READ };

        // SAFETY: a new mapping at a place of the kernel's choice affects no other memory.
        unsafe {
            let base =
                libc::mmap(std::ptr::null_mut(), length, access, libc::MAP_SHARED, file.as_raw_fd(), 0);
            if base == libc::MAP_FAILED {
                return Err(io::Error::last_os_error());
            }
            // A core dump would read every page, and so give memory to those that have none.
            let refuses = |advice| libc::madvise(base, length, advice) != 0;
            if refuses(libc::MADV_DONTFORK) || refuses(libc::MADV_DONTDUMP) {
                let error = io::Error::last_os_error();
                libc::munmap(base, length);
                return Err(error);
            }
            NonNull::new(base.cast()).ok_or(io::ErrorKind::Unsupported.into())
        }
    }

    /// Takes a shared lock on a range of `file`, which lasts until that open file is closed.
    pub(super) fn lock_range(file: BorrowedFd<'_>, start: u32, length: u32) -> io::Result<()> {
        control_lock(file, libc::F_OFD_SETLK, libc::F_RDLCK, start, length).map(drop)
    }

    /// Returns the length of a lock on the byte `at` of `file`, or 0 if there is none.
    pub(super) fn locked_length(file: BorrowedFd<'_>, at: u32) -> io::Result<u64> {
        let lock = control_lock(file, libc::F_OFD_GETLK, libc::F_WRLCK, at, 1)?;
        Ok(if i32::from(lock.l_type) == libc::F_UNLCK { 0 } else { lock.l_len as u64 })
    }

    fn control_lock(
        file: BorrowedFd<'_>,
        command: i32,
        kind: i32,
        start: u32,
        length: u32,
    ) -> io::Result<libc::flock> {
        // SAFETY: a lock consists of integers.
        let zeros = unsafe { std::mem::zeroed() };
        let mut lock = libc::flock { l_type: kind as _, l_start: start as _, l_len: length as _, ..zeros };
        // SAFETY: both commands take a pointer to a lock.
        let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
        if result == 0 { Ok(lock) } else { Err(io::Error::last_os_error()) }
    }

    /// Makes the calling thread the owner of the futex of new `memory`, and returns the thread's former robust list.
    /// Returns `None` if the process may lock no memory, or under an emulator that keeps no such lists.
    pub(super) fn become_owner(memory: &SharedMemory) -> Option<*const ()> {
        let header = memory.base.as_ptr();
        let head = header.wrapping_add(LIST_AT);
        let entry = head.wrapping_add(LIST_HEAD_BYTES);
        let entry_to_futex = (4 * OWNER_WORD).wrapping_sub(LIST_AT + LIST_HEAD_BYTES);
        let (mut former, mut length) = (std::ptr::null::<()>(), 0_usize);

        // SAFETY: the list is aligned and inside the header, which no other thread has yet. The lifeline keeps it mapped.
        unsafe {
            // The list is a ring. The third field would name an entry that is being added or removed.
            head.cast::<[usize; 4]>().write([entry.addr(), entry_to_futex, 0, head.addr()]);
            memory.store(OWNER_WORD, libc::syscall(libc::SYS_gettid) as u32);
            let is_owner = libc::mlock(header.cast(), HEADER_BYTES) == 0
                && libc::syscall(libc::SYS_get_robust_list, 0, &raw mut former, &raw mut length) == 0
                && set_robust_list(head.cast());
            is_owner.then_some(former)
        }
    }

    /// Registers the calling thread's robust list, and returns whether that has succeeded.
    ///
    /// # Safety
    /// `head` must stay a valid list until it is replaced, or the thread has ended.
    pub(super) unsafe fn set_robust_list(head: *const ()) -> bool {
        // SAFETY: the kernel only notes the address.
        unsafe { libc::syscall(libc::SYS_set_robust_list, head, LIST_HEAD_BYTES) == 0 }
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use super::{BorrowedFd, File, NonNull, SharedMemory, io};

    pub(super) fn create(_length: u64) -> io::Result<File> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn seal(_file: BorrowedFd<'_>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) use self::seal as check_sealed;

    pub(super) fn reserve(file: BorrowedFd<'_>, _at: usize, _length: usize) -> io::Result<()> {
        seal(file)
    }

    pub(super) fn map(_file: BorrowedFd<'_>, _length: usize, _writes: bool) -> io::Result<NonNull<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn lock_range(file: BorrowedFd<'_>, _start: u32, _length: u32) -> io::Result<()> {
        seal(file)
    }

    pub(super) fn locked_length(_file: BorrowedFd<'_>, _at: u32) -> io::Result<u64> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn become_owner(_memory: &SharedMemory) -> Option<*const ()> {
        None
    }

    pub(super) unsafe fn set_robust_list(_head: *const ()) -> bool {
        false
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::os::fd::AsRawFd;
    use std::process::{Command, Stdio};

    use rustix::process::{Pid, PidfdFlags, pidfd_open};

    use super::*;

    #[test]
    fn a_killed_writer_is_dead_although_its_memory_was_freed_before_its_thread_ended() {
        const IS_WRITER: &str = "RAFTMAP_TEST_IS_WRITER";
        if std::env::var_os(IS_WRITER).is_some() {
            let (writer, _lifeline) = SharedMemoryWriter::create(1).unwrap();
            eprintln!("{} {}", writer.file().as_raw_fd(), writer.memory.load(OWNER_WORD).unwrap());
            return drop(io::stdin().lines().next());
        }

        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", std::thread::current().name().unwrap(), "--nocapture"]).env(IS_WRITER, "1");
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(child.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
        let (file, thread) = line.split_once(' ').unwrap();
        let file = File::open(format!("/proc/{}/fd/{file}", child.id())).unwrap();
        let memory = SharedMemory::open(file.as_fd()).unwrap();
        assert!(memory.is_writer_alive());

        // Tracing holds the thread at the start of its exit, as a busy machine may.
        let process = pidfd_open(Pid::from_child(&child), PidfdFlags::empty()).unwrap();
        let thread: libc::pid_t = thread.parse().unwrap();
        // SAFETY: the calls get no pointers, and affect only the child.
        unsafe {
            assert_eq!(
                libc::ptrace(libc::PTRACE_SEIZE, thread, 0_usize, libc::PTRACE_O_TRACEEXIT as usize),
                0
            );
            child.kill().unwrap();
            assert_eq!(libc::waitpid(thread, std::ptr::null_mut(), libc::__WALL), thread);
            assert_eq!(libc::syscall(libc::SYS_process_mrelease, process.as_raw_fd(), 0), 0);
            assert_eq!(libc::ptrace(libc::PTRACE_DETACH, thread, 0_usize, 0_usize), 0);
        }
        child.wait().unwrap();
        assert!(!memory.is_writer_alive());
    }

    #[test]
    fn a_thread_holds_one_lifeline_at_a_time() {
        let (writer, lifeline) = SharedMemoryWriter::create(1).unwrap();
        assert!(SharedMemoryWriter::create(1).is_err() && writer.memory.is_writer_alive());
        drop(lifeline);
        assert!(SharedMemoryWriter::create(1).is_ok() && !writer.memory.is_writer_alive());
    }

    #[test]
    fn the_ledger_has_a_memory_once_until_its_last_reader_unmaps_it() {
        let directory = tempfile::tempdir().unwrap();
        let open = || ParentOnly::open(|| File::open(directory.path())).unwrap();
        let (writer, lifeline) = SharedMemoryWriter::create(ARENA_BYTES_MAX).unwrap();
        let readers = [(); 2].map(|()| SharedMemory::open(writer.file().as_fd()).unwrap());
        drop((writer, lifeline));

        assert!(readers[0].enter_in_ledger(open(), LEDGER_LINES).is_err());
        readers.iter().for_each(|reader| reader.enter_in_ledger(open(), 1).unwrap());
        for reader in readers {
            assert_eq!(read_ledger(open().as_fd()).unwrap()[..3], [0, 1 << 30, 0]);
            drop(reader);
        }

        // A child of another test may share the open directory for a moment.
        assert!((0..60_000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(1));
            read_ledger(open().as_fd()).unwrap()[1] == 0
        }));
    }

    #[test]
    fn a_core_dump_leaves_out_the_memory() {
        let (writer, _lifeline) = SharedMemoryWriter::create(1).unwrap();
        let memory = SharedMemory::open(writer.file().as_fd()).unwrap();
        let mappings = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let (_, mapping) = mappings.split_once(&format!("\n{:08x}-", memory.base.addr())).unwrap();
        let flags = mapping.lines().find(|line| line.starts_with("VmFlags:")).unwrap();
        assert!(flags.split(' ').any(|flag| flag == "dd"), "{flags}");
    }
}
