//! A wide copy-on-write B+tree that holds the map's pairs in memory.
//!
//! The leaves are *pages* ([`LeafPage`]), each of which packs a few pairs into one allocation. The inner nodes are
//! *branches*, which hold children and the *separator* keys between them. All pages are at the same depth, and only the
//! root may be empty.
//!
//! ```text
//!              [   d   |   m   ]           a branch with two separators
//!             /        |        \
//!     [ant bee]   [dog fox]   [mole owl]   three pages
//! ```
//!
//! Pages and branches are reference-counted, so cloning the tree copies one pointer. A write to a shared tree copies
//! only one page and the branches above it. Snapshots and readers on other threads rely on this.
//!
//! A page or branch that outgrows its limit is split. One that shrinks to half of its limit is merged with a neighbour
//! if both together fit into three quarters of the limit, so a shrinking map gives its memory back.
//!
//! # Retained memory
//!
//! A *read snapshot* is a clone of the tree that a client holds for a while. It keeps alive every page and branch that
//! later writes replace. [`RetainedMemory`] counts those bytes, so that the node can limit them.
//!
//! For example, a read snapshot of the tree above is opened, and `eel` is stored. The map copies the branch and the
//! middle page, and counts both originals as retained. A second write to that page counts nothing, because the read
//! snapshot does not hold the copies.
//!
//! # Prefetching
//!
//! A large tree spends most of its time waiting for memory. Code that is about to visit many nodes therefore first
//! reads a word of each, in a loop so short that the cache misses overlap. Reading a reference count often serves for
//! that, because the count lies at the start of the node's allocation. The values that are read mean nothing, and a
//! call of `force_prefetch_loads` never changes a result.
//!
//! # Iterators
//!
//! All three iterators over pages walk the tree depth first, with a stack that holds the unvisited children of each
//! level. [`LeafPageIter`] borrows the pages in ascending order, `pages_back_from` in descending order, and
//! [`IntoPages`] owns them.

mod whole_pages;

use std::hint::black_box;
use std::sync::{Arc, Weak};
use std::{iter, mem, slice, vec};

use smallvec::SmallVec;

use super::key::CompactKey;
use super::page::{LEAF_PAGE_BYTES_MAX, LeafPage};
use super::separators::{self, BRANCH_CHILDREN_MAX, SeparatorKeys};
use crate::kv::snapshot::format::StoredPair;

/// The maximum number of keys whose paths through the tree are prefetched together.
pub const KEYS_PER_PREFETCH_MAX: usize = 16;
/// The number of pages that a long scan prefetches together. A shorter scan prefetches none.
const PAGES_PER_PREFETCH: usize = 16;

/// A node is small enough to merge with a neighbour if its size is at most its limit divided by this number.
const SMALL_NODE_DIVISOR: usize = 2;
/// Two nodes are merged only if the result fills at most this many quarters of a node.
const MERGED_NODE_QUARTERS_MAX: usize = 3;

/// A pair, and the page that stores it.
pub(in crate::kv) type Located<'a> = (&'a LeafPage, StoredPair<'a>);

/// An ordered map from keys to values and their versions. Clones share their data copy-on-write.
#[derive(Clone, Debug)]
pub(in crate::kv) struct PairTree {
    root: Arc<TreeBranch>,
    /// The count of the memory that writes to this tree have left to read snapshots.
    pub(in crate::kv) retained: RetainedMemory,
}

/// Counts the memory that writes leave to read snapshots.
#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct RetainedMemory {
    /// The root of the newest read snapshot, which is dangling if there is none. Any node that an older read snapshot
    /// still shares with the map is also in the newest, so only the newest needs to be checked.
    newest: Weak<TreeBranch>,
    /// The running total, in bytes, of the pages and branches that were replaced while a read snapshot held them. A
    /// read snapshot keeps no more memory alive than this total has grown since it was opened.
    pub(in crate::kv) bytes: u64,
}

impl RetainedMemory {
    /// Sets the tree of the newest read snapshot, or `None` if there is no read snapshot.
    pub(in crate::kv) fn set_newest_snapshot_tree(&mut self, newest: Option<&PairTree>) {
        self.newest = newest.map_or_else(Weak::new, |tree| Arc::downgrade(&tree.root));
    }

    /// Returns whether [`Self::set_newest_snapshot_tree`] would change nothing.
    pub(in crate::kv) fn is_newest_snapshot_tree(&self, newest: Option<&PairTree>) -> bool {
        self.newest.ptr_eq(&newest.map_or_else(Weak::new, |tree| Arc::downgrade(&tree.root)))
    }

    /// Returns the bytes that a read snapshot keeps alive if `child` is replaced. Other clones of the tree do not
    /// count.
    #[inline]
    fn held_child_bytes(&self, child: &TreeChild) -> u64 {
        match child {
            TreeChild::Branch(branch) => self.held_branch_bytes(branch),
            TreeChild::Page(page) => self.held_page_bytes(page),
        }
    }

    /// Returns the size of `page` in bytes if the newest read snapshot holds it, and otherwise 0.
    #[inline]
    fn held_page_bytes(&self, page: &LeafPage) -> u64 {
        // The usual case: nothing else shares the page.
        if page.reference_count() <= 1 {
            return 0;
        }
        let Some(root) = self.newest.upgrade() else { return 0 };

        let is_held = root.page_for(page.first_key()).is_some_and(|held| held.is_same_allocation(page));
        if is_held { page.memory_bytes() } else { 0 }
    }

    /// Returns the size of `branch` in bytes if the newest read snapshot holds it, and otherwise 0.
    #[inline]
    fn held_branch_bytes(&self, branch: &Arc<TreeBranch>) -> u64 {
        // The usual case: nothing else shares the branch.
        if Arc::strong_count(branch) <= 1 {
            return 0;
        }
        let Some(root) = self.newest.upgrade() else { return 0 };

        // If the read snapshot holds the branch, then the path to any key below the branch passes through it.
        let key = branch.page_for(&[]).map_or(&[][..], LeafPage::first_key);
        let mut held = &root;
        while !Arc::ptr_eq(held, branch) {
            let Some(TreeChild::Branch(below)) = held.child_for(key) else { return 0 };
            held = below;
        }
        branch.memory_bytes()
    }
}

/// An inner node of the tree.
#[derive(Debug)]
struct TreeBranch {
    /// One key between each two children: above all keys of the left child, and at most the first key of the right.
    separators: SeparatorKeys,
    /// The children in key order: at most [`BRANCH_CHILDREN_MAX`], without spare capacity.
    children: Vec<TreeChild>,
}

/// A child of a branch. The children of one branch are all of the same kind.
#[derive(Clone, Debug)]
enum TreeChild {
    Branch(Arc<TreeBranch>),
    Page(LeafPage),
}

impl Default for PairTree {
    fn default() -> Self {
        Self { root: TreeBranch::new(&[], Vec::new()), retained: RetainedMemory::default() }
    }
}

impl PairTree {
    /// Builds a tree from pages in ascending order, each with its separator from the page before.
    pub(in crate::kv) fn build(pages: Vec<(CompactKey, LeafPage)>) -> Self {
        let mut level =
            group_into_branches(pages.into_iter().map(|(from, page)| (from, TreeChild::Page(page))));

        // Add levels of branches until a single root is left.
        while level.len() > 1 {
            level = group_into_branches(
                level.into_iter().map(|(from, branch)| (from, TreeChild::Branch(branch))),
            );
        }

        level.pop().map(|(_, root)| Self { root, retained: RetainedMemory::default() }).unwrap_or_default()
    }

    /// Returns the page that would hold `key`, or `None` if the tree is empty.
    pub(in crate::kv) fn page_for(&self, key: &[u8]) -> Option<&LeafPage> {
        self.root.page_for(key)
    }

    /// Returns the pair of `key` and its page, or `None` if the key is absent.
    #[inline]
    pub(in crate::kv) fn get(&self, key: &[u8]) -> Option<Located<'_>> {
        let page = self.page_for(key)?;
        Some((page, page.get(key)?))
    }

    /// Returns the pairs from `start` on, in ascending order.
    pub(in crate::kv) fn ascending<'a>(&'a self, start: &'a [u8]) -> impl Iterator<Item = Located<'a>> {
        let pairs = self.pages_from(start).flat_map(|page| page.pairs().map(move |pair| (page, pair)));
        pairs.skip_while(move |(_, pair)| pair.key < start)
    }

    /// As [`ascending`](Self::ascending), for a caller that reads the values. Once the scan has proved to be long, it
    /// loads several pages into the processor's cache at a time, so that their misses overlap.
    pub(in crate::kv) fn ascending_with_prefetch<'a>(
        &'a self,
        start: &'a [u8],
    ) -> impl Iterator<Item = Located<'a>> {
        let (mut pages, mut passed) = (self.pages_from(start), 0_usize);
        let pages = iter::from_fn(move || {
            passed += 1;
            if passed.is_multiple_of(PAGES_PER_PREFETCH) {
                pages.prefetch(PAGES_PER_PREFETCH);
            }
            pages.next()
        });
        let pairs = pages.flat_map(|page| page.pairs().map(move |pair| (page, pair)));
        pairs.skip_while(move |(_, pair)| pair.key < start)
    }

    /// Returns the pairs below `end` in descending order, or all pairs if `end` is `None`.
    pub(in crate::kv) fn descending<'a>(
        &'a self,
        end: Option<&'a [u8]>,
    ) -> impl Iterator<Item = Located<'a>> {
        // A page can only be read forwards, so collect its pairs to reverse them.
        let pairs = self.pages_back_from(end).flat_map(|page| {
            let pairs: SmallVec<_, 8> = page.pairs().map(|pair| (page, pair)).collect();
            pairs.into_iter().rev()
        });
        pairs.skip_while(move |(_, pair)| end.is_some_and(|end| pair.key >= end))
    }

    /// Loads the branches and pages of the first [`KEYS_PER_PREFETCH_MAX`] keys into the processor's cache.
    pub(in crate::kv) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        // Each path is a key, and the node that its search has reached.
        let start = |key| Some((key, self.root.child_for(key)?));
        let mut paths: SmallVec<_, KEYS_PER_PREFETCH_MAX> =
            keys.take(KEYS_PER_PREFETCH_MAX).filter_map(start).collect();

        // Descend one level at a time for all keys together, so that the misses of a level overlap.
        while let Some((_, TreeChild::Branch(_))) = paths.first() {
            force_prefetch_loads(paths.iter().map(|(_, child)| match child {
                TreeChild::Branch(branch) => branch.separators.prefetch() ^ child.reference_count(),
                TreeChild::Page(_) => 0,
            }));
            for (key, child) in &mut paths {
                if let TreeChild::Branch(branch) = child {
                    *child = branch.child_for(key).unwrap_or(child);
                }
            }
        }

        // Load the first cache line of each page, and then the rest.
        force_prefetch_loads(paths.iter().map(|(_, child)| child.reference_count()));
        force_prefetch_loads(paths.iter().map(|(_, child)| child.prefetch_page()));
    }

    /// Stores a pair and returns the old value's length, if any.
    pub(in crate::kv) fn put(&mut self, pair: StoredPair<'_>) -> Option<usize> {
        let replaced = make_branch_writable(&mut self.root, &mut self.retained).put(pair, &mut self.retained);
        self.split_root_if_wide();
        self.collapse_root();
        replaced
    }

    /// Removes `key` if it exists.
    pub(in crate::kv) fn remove(&mut self, key: &[u8]) {
        make_branch_writable(&mut self.root, &mut self.retained).remove(key, &mut self.retained);
        self.collapse_root();
    }

    /// Splits the root if it has too many children, which makes the tree one level taller.
    fn split_root_if_wide(&mut self) {
        if self.root.children.len() > BRANCH_CHILDREN_MAX {
            let (separator, right) = Arc::make_mut(&mut self.root).split();
            self.root = TreeBranch::new(&[separator], vec![TreeChild::Branch(Arc::clone(&self.root)), right]);
        }
    }

    /// Drops the levels at the top that have a single child.
    fn collapse_root(&mut self) {
        while let [TreeChild::Branch(only)] = &self.root.children[..] {
            self.root = Arc::clone(only);
        }
    }

    /// Returns the pages in ascending order, starting with the page that would hold `key`.
    pub(in crate::kv) fn pages_from(&self, key: &[u8]) -> LeafPageIter<'_> {
        let mut path = Vec::new();
        let mut branch = &self.root;

        // Descend to the first page, and remember at each level the children that come after the path.
        loop {
            let rest = &branch.children[branch.separators.child_index(key)..];
            // `rest` begins with the child that would hold `key`. If that child is a branch, go down into it. Otherwise
            // `rest` are pages, and the descent is over.
            let [TreeChild::Branch(below), later @ ..] = rest else {
                path.push(rest.iter());
                return LeafPageIter { path };
            };
            path.push(later.iter());
            branch = below;
        }
    }

    /// Returns the pages in descending order, starting with the page that would hold `key`, or with the last page if
    /// `key` is `None`.
    pub(in crate::kv) fn pages_back_from(
        &self,
        key: Option<&[u8]>,
    ) -> impl Iterator<Item = &LeafPage> + use<'_> {
        let mut path = Vec::new();
        let mut branch = &self.root;

        // Descend to the first page, and remember at each level the children that come before the path.
        loop {
            let through = key.and_then(|key| branch.children.get(..=branch.separators.child_index(key)));
            let rest = through.unwrap_or(&branch.children);
            // `rest` ends with the child that would hold `key`. If that child is a branch, go down into it.
            let [earlier @ .., TreeChild::Branch(below)] = rest else {
                path.push(rest.iter());
                break;
            };
            path.push(earlier.iter());
            branch = below;
        }

        // Walk the remembered children backwards, depth first.
        iter::from_fn(move || {
            loop {
                match path.last_mut()?.next_back() {
                    Some(TreeChild::Branch(branch)) => path.push(branch.children.iter()),
                    Some(TreeChild::Page(page)) => return Some(page),
                    None => _ = path.pop(),
                }
            }
        })
    }

    /// Returns all pages in order. The iterator keeps no page that it has passed, so the map can change that page
    /// without a copy.
    pub(in crate::kv) fn into_pages(self) -> IntoPages {
        IntoPages { path: vec![vec![TreeChild::Branch(self.root)].into_iter()] }
    }

    /// Checks every branch against the invariants of the tree, and returns the number of branches.
    #[cfg(test)]
    pub(in crate::kv) fn check_and_count_branches(&self) -> usize {
        let mut level = vec![&self.root];
        let mut count = 0;
        while !level.is_empty() {
            count += level.len();
            for branch in &level {
                assert!(branch.children.len() <= BRANCH_CHILDREN_MAX);
                assert_eq!(branch.separators.keys().len(), branch.children.len().saturating_sub(1));
            }

            let children = level.iter().flat_map(|branch| &branch.children);
            assert!(children.clone().all(|child| child.size_and_limit().0 > 0));

            let below = children.clone().filter_map(|child| match child {
                TreeChild::Branch(branch) => Some(branch),
                TreeChild::Page(_) => None,
            });
            let below: Vec<_> = below.collect();
            assert!(below.is_empty() || below.len() == children.count(), "pages at two depths");
            level = below;
        }
        count
    }
}

/// Returns the branch for writing, after copying it if a clone of the tree holds it too. If that clone is a read
/// snapshot, the original counts as retained.
fn make_branch_writable<'a>(
    branch: &'a mut Arc<TreeBranch>,
    retained: &mut RetainedMemory,
) -> &'a mut TreeBranch {
    retained.bytes += retained.held_branch_bytes(branch);
    Arc::make_mut(branch)
}

/// Performs the memory reads behind `values`, only to load the processor's cache.
///
/// The compiler would remove reads whose results are unused. XOR cheaply makes one number depend on all of them, and
/// `black_box` makes the compiler assume that this number is needed.
fn force_prefetch_loads(values: impl Iterator<Item = usize>) {
    black_box(values.fold(0, |sum, value| sum ^ value));
}

/// Groups the nodes of one level into full branches, which form the next level. Each node, in the input and in the
/// result, comes with its separator from the node before.
fn group_into_branches(
    mut level: impl Iterator<Item = (CompactKey, TreeChild)>,
) -> Vec<(CompactKey, Arc<TreeBranch>)> {
    let next = || {
        let (keys, children): (Vec<_>, _) = level.by_ref().take(BRANCH_CHILDREN_MAX).unzip();
        // The first child's separator divides this branch from the previous one, so it moves up a level.
        let (from, separators) = keys.split_first()?;
        Some((from.clone(), TreeBranch::new(separators, children)))
    };
    iter::from_fn(next).collect()
}

impl TreeBranch {
    fn new(separators: &[CompactKey], children: Vec<TreeChild>) -> Arc<Self> {
        Arc::new(Self { separators: SeparatorKeys::from_keys(separators), children })
    }

    /// Returns the child that would hold `key`, or `None` if the branch is empty.
    #[inline]
    fn child_for(&self, key: &[u8]) -> Option<&TreeChild> {
        self.children.get(self.separators.child_index(key))
    }

    /// Returns the page below this branch that would hold `key`, or `None` if the branch is empty.
    #[inline]
    fn page_for(&self, key: &[u8]) -> Option<&LeafPage> {
        let mut branch = self;
        loop {
            match branch.child_for(key)? {
                TreeChild::Branch(below) => branch = below,
                TreeChild::Page(page) => return Some(page),
            }
        }
    }

    /// Returns the approximate size of the branch in bytes, without the memory of its children.
    fn memory_bytes(&self) -> u64 {
        (size_of::<Self>() + size_of_val(&self.children[..]) + self.separators.memory_bytes()) as u64
    }

    /// Stores a pair below this branch, and returns the old value's length, if any. This branch may end up with too
    /// many children, in which case the caller splits it.
    fn put(&mut self, pair: StoredPair<'_>, retained: &mut RetainedMemory) -> Option<usize> {
        let at = self.separators.child_index(pair.key);
        let replaced = match self.children.get_mut(at) {
            // Store the pair further down, and split the child if that has made it too wide.
            Some(TreeChild::Branch(below)) => {
                let below = make_branch_writable(below, retained);
                let replaced = below.put(pair, retained);
                if below.children.len() > BRANCH_CHILDREN_MAX {
                    let (separator, right) = below.split();
                    self.insert_after(at, &separator, right);
                }
                replaced
            }
            // Store the pair in this page. A page that overflows splits off up to two new pages, which `split_off`
            // holds as `[Option<LeafPage>; 2]`.
            Some(TreeChild::Page(page)) => {
                let held_bytes = retained.held_page_bytes(page);
                let old_records = page.records().as_ptr();
                let (replaced, split_off) = page.put(pair);

                // If a read snapshot holds the old page, count it as retained, unless the map still uses it too. That
                // happens if the pair goes before or after all records of a full page: the pair then gets a new page,
                // and the old page stays as it is. The address of the records tells whether a page is the old one.
                if held_bytes > 0 {
                    let mut pages = iter::once(&*page).chain(split_off.iter().flatten());
                    let is_still_used = pages.any(|new| new.records().as_ptr() == old_records);
                    if !is_still_used {
                        retained.bytes += held_bytes;
                    }
                }

                // Add the pages that were split off, each after the one before it.
                for (left_at, right) in (at..).zip(split_off.into_iter().flatten()) {
                    if let TreeChild::Page(left) = &self.children[left_at] {
                        let separator =
                            separators::shortest_separator_between(left.last_key(), right.first_key());
                        self.insert_after(left_at, &separator, TreeChild::Page(right));
                    }
                }
                replaced
            }
            // The tree is empty, so give it a first page.
            None => {
                self.children = vec![TreeChild::Page(LeafPage::default())];
                return self.put(pair, retained);
            }
        };

        // A shorter value has shrunk the child.
        if replaced.is_some_and(|length| length > pair.value.len()) {
            self.merge_or_remove_child(at, retained);
        }
        replaced
    }

    /// Removes `key` from below this branch, if it exists.
    fn remove(&mut self, key: &[u8], retained: &mut RetainedMemory) {
        let at = self.separators.child_index(key);
        match self.children.get_mut(at) {
            Some(TreeChild::Branch(below)) => make_branch_writable(below, retained).remove(key, retained),
            Some(TreeChild::Page(page)) => {
                retained.bytes += retained.held_page_bytes(page);
                page.remove(key);
            }
            None => return,
        }

        self.merge_or_remove_child(at, retained);
    }

    /// Splits the branch in two. Keeps the left half, and returns the separator between the halves and the right half.
    fn split(&mut self) -> (CompactKey, TreeChild) {
        let keys = self.separators.keys();
        let half = self.children.len() / 2;

        // Separator `i` lies between children `i` and `i + 1`. With 4 children, `half` is 2: the left half keeps
        // separator 0, separator 1 moves up to the parent, and the right half gets separator 2.
        let right = Self::new(&keys[half..], self.children.split_off(half));

        self.children.shrink_to_fit();
        self.separators = SeparatorKeys::from_keys(&keys[..half - 1]);
        (keys[half - 1].clone(), TreeChild::Branch(right))
    }

    /// Removes the child at `at` if it has become empty, and merges it with a neighbour if it has become small.
    fn merge_or_remove_child(&mut self, at: usize, retained: &mut RetainedMemory) {
        let (size, limit) = self.children[at].size_and_limit();
        if size == 0 {
            self.remove_child(at);
            return;
        }
        if size > limit / SMALL_NODE_DIVISOR {
            return;
        }

        // Prefer the left neighbour. A quarter of the merged node must stay free, or it might soon split again.
        let merged_size_max = limit * MERGED_NODE_QUARTERS_MAX / 4;
        let fits_with = |neighbour: usize| {
            self.children
                .get(neighbour)
                .is_some_and(|other| size + other.size_and_limit().0 <= merged_size_max)
        };
        // `left` is the position of the first of the two children to merge.
        let left = if at > 0 && fits_with(at - 1) {
            at - 1
        } else if fits_with(at + 1) {
            at
        } else {
            return;
        };

        // Both children are replaced. A read snapshot may hold the neighbour, even if it no longer shares this child.
        retained.bytes +=
            self.children[left..=left + 1].iter().map(|child| retained.held_child_bytes(child)).sum::<u64>();

        // Put the merged node in the place of the left child. When two branches merge, the separator between them moves
        // down into the result. Siblings are always of one kind, so the last arm is never taken.
        self.children[left] = match (&self.children[left], &self.children[left + 1]) {
            (TreeChild::Page(one), TreeChild::Page(next)) => TreeChild::Page(one.concat(next)),
            (TreeChild::Branch(one), TreeChild::Branch(next)) => {
                let keys = [one.separators.keys(), vec![self.separators.key(left)], next.separators.keys()];
                TreeChild::Branch(Self::new(&keys.concat(), [&one.children[..], &next.children].concat()))
            }
            (TreeChild::Page(_), TreeChild::Branch(_)) | (TreeChild::Branch(_), TreeChild::Page(_)) => return,
        };
        self.remove_child(left + 1);
    }

    /// Inserts `child` after the child at `at`, with `separator` between the two.
    fn insert_after(&mut self, at: usize, separator: &CompactKey, child: TreeChild) {
        self.separators.insert(at, separator);
        self.children.reserve_exact(1);
        self.children.insert(at + 1, child);
    }

    /// Removes the child at `at`. Its range of keys goes to the previous child, or to the next child if it was the
    /// first.
    fn remove_child(&mut self, at: usize) {
        self.children.remove(at);
        self.children.shrink_to_fit();
        if !self.children.is_empty() {
            self.separators.remove(at.saturating_sub(1));
        }
    }
}

/// Cloning updates the reference count of every child. Atomic updates take their cache misses one after another, so the
/// counts are first read in a plain loop, whose misses overlap.
impl Clone for TreeBranch {
    fn clone(&self) -> Self {
        force_prefetch_loads(self.children.iter().map(TreeChild::reference_count));
        Self { separators: self.separators.clone(), children: self.children.clone() }
    }
}

/// Dropping updates the reference count of every child, so the counts are prefetched as for a clone.
impl Drop for TreeBranch {
    fn drop(&mut self) {
        force_prefetch_loads(self.children.iter().map(TreeChild::reference_count));
    }
}

impl TreeChild {
    /// Returns `(size, limit)`: the child's size, and the size above which it is split. Both count children for a
    /// branch, and bytes for a page.
    fn size_and_limit(&self) -> (usize, usize) {
        match self {
            Self::Branch(branch) => (branch.children.len(), BRANCH_CHILDREN_MAX),
            Self::Page(page) => (page.records().len(), LEAF_PAGE_BYTES_MAX),
        }
    }

    /// Returns the number of references to the child.
    fn reference_count(&self) -> usize {
        match self {
            Self::Branch(branch) => Arc::strong_count(branch),
            Self::Page(page) => page.reference_count(),
        }
    }

    /// Loads a page into the processor's cache, and ignores a branch. The result is meaningless.
    fn prefetch_page(&self) -> usize {
        match self {
            Self::Branch(_) => 0,
            Self::Page(page) => page.prefetch(),
        }
    }
}

/// An iterator over the pages of a [`PairTree`], in ascending order.
pub(in crate::kv) struct LeafPageIter<'a> {
    /// The remaining children of each branch on the path from the root.
    path: Vec<slice::Iter<'a, TreeChild>>,
}

impl LeafPageIter<'_> {
    /// Loads the next `pages` pages into the processor's cache, as far as they belong to the current branch.
    fn prefetch(&self, pages: usize) {
        let next = self.path.last().into_iter().flat_map(|children| children.as_slice().iter().take(pages));
        force_prefetch_loads(next.map(TreeChild::prefetch_page));
    }
}

impl<'a> Iterator for LeafPageIter<'a> {
    type Item = &'a LeafPage;

    fn next(&mut self) -> Option<&'a LeafPage> {
        loop {
            match self.path.last_mut()?.next() {
                Some(TreeChild::Branch(branch)) => {
                    force_prefetch_loads(branch.children.iter().map(TreeChild::reference_count));
                    self.path.push(branch.children.iter());
                }
                Some(TreeChild::Page(page)) => return Some(page),
                None => {
                    self.path.pop();
                }
            }
        }
    }
}

/// An iterator that consumes a [`PairTree`], and yields its pages in ascending order.
pub(in crate::kv) struct IntoPages {
    /// The remaining children of each branch on the path from the root.
    path: Vec<vec::IntoIter<TreeChild>>,
}

impl Iterator for IntoPages {
    type Item = LeafPage;

    fn next(&mut self) -> Option<LeafPage> {
        loop {
            match self.path.last_mut()?.next() {
                Some(TreeChild::Branch(branch)) => {
                    let mut branch = Arc::unwrap_or_clone(branch);
                    force_prefetch_loads(branch.children.iter().map(TreeChild::reference_count));
                    self.path.push(mem::take(&mut branch.children).into_iter());
                }
                Some(TreeChild::Page(page)) => return Some(page),
                None => {
                    self.path.pop();
                }
            }
        }
    }
}
