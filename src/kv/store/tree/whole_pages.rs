//! A fast path of the B+tree for bulk loads: inserts a whole page of new pairs at once.
//!
//! A *page* is a leaf of the tree, and is rebuilt by every insert. Filling a page pair by pair therefore copies it many
//! times. If keys arrive in order, the caller can instead collect a page's worth of pairs, and have them inserted as
//! one new page after an existing full page:
//!
//! ```text
//! before:  [a b c x y]                 insert d e f g h
//! after:   [a b c] [d e f g h] [x y]
//! ```
//!
//! The fast path applies only if no existing key lies among the new keys. Otherwise the caller inserts them one by one.

use super::{PairTree, RetainedMemory, TreeBranch, TreeChild, make_branch_writable};
use crate::kv::snapshot::format::StoredPair;
use crate::kv::store::page::{LEAF_PAGE_BYTES_MAX, LeafPage};
use crate::kv::store::separators::{self, BRANCH_CHILDREN_MAX};

impl PairTree {
    /// Tries to store `pairs`, which must be in ascending order and fit into a page, as a page of their own.
    ///
    /// Returns `false`, and stores nothing, unless there are at least two pairs, all of them are new, and all belong
    /// directly after one existing pair, whose page is too full for the first of them.
    pub(in crate::kv) fn try_insert_page(&mut self, pairs: &[StoredPair<'_>]) -> bool {
        let [first, .., last] = pairs else { return false };

        let root = make_branch_writable(&mut self.root, &mut self.retained);
        let is_stored = root.try_insert_page(pairs, *first, *last, &mut self.retained);
        self.split_root_if_wide();
        is_stored
    }
}

impl TreeBranch {
    /// Tries to store `pairs` as a new page below this branch, and returns whether it did. `first` and `last` are the
    /// ends of `pairs`. This branch may end up with too many children, in which case the caller splits it.
    fn try_insert_page(
        &mut self,
        pairs: &[StoredPair<'_>],
        first: StoredPair<'_>,
        last: StoredPair<'_>,
        retained: &mut RetainedMemory,
    ) -> bool {
        // All pairs must belong to the same child.
        let at = self.separators.child_index(first.key);
        if at != self.separators.child_index(last.key) {
            return false;
        }

        match self.children.get_mut(at) {
            Some(TreeChild::Branch(below)) => {
                let below = make_branch_writable(below, retained);
                let is_stored = below.try_insert_page(pairs, first, last, retained);
                if below.children.len() > BRANCH_CHILDREN_MAX {
                    let (separator, right) = below.split();
                    self.insert_after(at, &separator, right);
                }
                is_stored
            }
            Some(TreeChild::Page(page))
                if page.records().len() + first.record_bytes() > LEAF_PAGE_BYTES_MAX =>
            {
                // The existing page must have a key before the new keys, and none among them.
                let Some((before @ [_, ..], after)) = page.records_before_and_after(first.key, last.key)
                else {
                    return false;
                };

                // Cut off the records that belong after the new page.
                let later = (!after.is_empty()).then(|| LeafPage::from_records(after));
                if later.is_some() {
                    retained.bytes += retained.held_page_bytes(page);
                    *page = LeafPage::from_records(before);
                }

                // Insert the new page, and then the records that were cut off.
                let separator = separators::shortest_separator_between(page.last_key(), first.key);
                self.insert_after(at, &separator, TreeChild::Page(LeafPage::from_pairs(pairs)));
                if let Some(later) = later {
                    let separator = separators::shortest_separator_between(last.key, later.first_key());
                    self.insert_after(at + 1, &separator, TreeChild::Page(later));
                }
                true
            }
            Some(TreeChild::Page(_)) | None => false,
        }
    }
}
