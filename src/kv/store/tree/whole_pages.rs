//! Inserts a full page of new pairs at once, as a load in key order allows.

use super::{PairTree, RetainedMemory, TreeBranch, TreeChild, make_branch_writable};
use crate::kv::snapshot::format::StoredPair;
use crate::kv::store::page::{LEAF_PAGE_BYTES_MAX, LeafPage};
use crate::kv::store::separators::{self, BRANCH_CHILDREN_MAX};

impl PairTree {
    /// Stores `pairs`, which are in ascending order and fit into a page, as a page of their own. Returns `false`, and stores
    /// nothing, unless all are new, and belong right after one pair of a page that has no room for them.
    pub(in crate::kv) fn try_insert_page(&mut self, pairs: &[StoredPair<'_>]) -> bool {
        let [first, .., last] = pairs else { return false };
        let is_stored = make_branch_writable(&mut self.root, &mut self.retained).try_insert_page(
            pairs,
            (*first, *last),
            &mut self.retained,
        );
        self.split_root_if_wide();
        is_stored
    }
}

impl TreeBranch {
    /// The caller splits a branch that has become too wide.
    fn try_insert_page(
        &mut self,
        pairs: &[StoredPair<'_>],
        (first, last): (StoredPair<'_>, StoredPair<'_>),
        retained: &mut RetainedMemory,
    ) -> bool {
        let at = self.separators.child_index(first.key);
        if at != self.separators.child_index(last.key) {
            return false;
        }
        match self.children.get_mut(at) {
            Some(TreeChild::Branch(below)) => {
                let below = make_branch_writable(below, retained);
                let is_stored = below.try_insert_page(pairs, (first, last), retained);
                if below.children.len() > BRANCH_CHILDREN_MAX {
                    let (separator, right) = below.split();
                    self.insert_after(at, &separator, right);
                }
                is_stored
            }
            Some(TreeChild::Page(page))
                if page.records().len() + first.record_bytes() > LEAF_PAGE_BYTES_MAX =>
            {
                let Some((before @ [_, ..], after)) = page.records_before_and_after(first.key, last.key)
                else {
                    return false;
                };
                let later = (!after.is_empty()).then(|| LeafPage::from_records(after));
                if later.is_some() {
                    retained.bytes += retained.page_cost(page);
                    *page = LeafPage::from_records(before);
                }
                let separator = separators::shortest_separator_between(page.last_key(), first.key);
                self.insert_after(at, &separator, TreeChild::Page(LeafPage::from_pairs(pairs)));
                if let Some(later) = later {
                    self.insert_after(
                        at + 1,
                        &separators::shortest_separator_between(last.key, later.first_key()),
                        TreeChild::Page(later),
                    );
                }
                true
            }
            Some(TreeChild::Page(_)) | None => false,
        }
    }
}
