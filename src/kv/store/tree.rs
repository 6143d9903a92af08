//! A copy-on-write ordered tree of pages. A clone is one pointer; a write copies only the page and the branches above it.

use std::sync::Arc;
use std::{iter, mem, slice};

use super::key::{self, Key};
use super::page::Page;
use crate::kv::snapshot::format::StoredPair;

/// Children of a branch, at most.
const WIDTH: usize = 16;

type Children = [Child];

#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct Tree {
    root: Arc<Children>,
}

#[derive(Clone, Debug, Default)]
struct Child {
    /// The separator: at most this child's first key, and above all keys of the previous child. Unused for a branch's first
    /// child.
    from: Key,
    below: Below,
}

#[derive(Clone, Debug)]
enum Below {
    Branch(Arc<Children>),
    Page(Page),
}

impl Default for Below {
    fn default() -> Self {
        Self::Page(Page::default())
    }
}

/// The index of the child that would hold `key`.
fn place(children: &[Child], key: &[u8]) -> usize {
    let (rest, head) = (children.get(1..).unwrap_or_default(), key::head(key));
    // A linear scan of all heads loads their cache lines in parallel; a binary search would wait for each in turn.
    let (below, equal) = rest.iter().map(|child| child.from.head()).fold((0, 0), |(below, equal), other| {
        (below + usize::from(other < head), equal + usize::from(other == head))
    });
    below + rest[below..below + equal].partition_point(|child| child.from[..] <= *key)
}

impl Tree {
    /// Builds a tree from pages in ascending order, each with its first key.
    pub(in crate::kv) fn build(pages: impl IntoIterator<Item = (Key, Page)>) -> Self {
        let mut level: Vec<Child> =
            pages.into_iter().map(|(from, page)| Child { from, below: Below::Page(page) }).collect();
        while level.len() > WIDTH {
            let mut children = level.into_iter();
            level = Vec::new();
            while let Some(first) = children.next() {
                let from = first.from.clone();
                let branch = iter::once(first).chain(children.by_ref().take(WIDTH - 1)).collect();
                level.push(Child { from, below: Below::Branch(branch) });
            }
        }
        Self { root: level.into() }
    }

    /// The page that would hold `key`.
    pub(in crate::kv) fn page(&self, key: &[u8]) -> Option<&Page> {
        let mut children = &self.root;
        loop {
            match &children.get(place(children, key))?.below {
                Below::Branch(branch) => children = branch,
                Below::Page(page) => return Some(page),
            }
        }
    }

    /// Stores a pair and returns the old value's length, if any.
    pub(in crate::kv) fn put(&mut self, pair: StoredPair<'_>) -> Option<usize> {
        let (replaced, right) = put(&mut self.root, pair);
        if let Some(right) = right {
            let left = Child { from: Key::default(), below: Below::Branch(mem::take(&mut self.root)) };
            self.root = Arc::new([left, right]);
        }
        replaced
    }

    /// Removes `key` if it exists. Shrinking pages are not merged: an almost empty page costs no more than a pair would in a tree
    /// of single pairs.
    pub(in crate::kv) fn remove(&mut self, key: &[u8]) {
        remove(&mut self.root, key);
    }

    /// The pages in order, starting with the one that would hold `key`.
    pub(in crate::kv) fn pages_from(&self, key: &[u8]) -> Pages<'_> {
        let (mut way, mut children) = (Vec::new(), &self.root);
        loop {
            let mut rest = children.get(place(children, key)..).unwrap_or_default().iter();
            let branch = match rest.as_slice().first() {
                Some(Child { below: Below::Branch(branch), .. }) => Some(branch),
                Some(Child { below: Below::Page(_), .. }) | None => None,
            };
            let Some(branch) = branch else {
                way.push(rest);
                return Pages { way };
            };
            rest.next();
            way.push(rest);
            children = branch;
        }
    }
}

/// Returns the old value's length, and the right half of the branch if it was split.
fn put(branch: &mut Arc<Children>, pair: StoredPair<'_>) -> (Option<usize>, Option<Child>) {
    let at = place(branch, pair.key);
    let children = Arc::make_mut(branch);
    let (replaced, more) = match children.get_mut(at).map(|child| &mut child.below) {
        Some(Below::Branch(below)) => {
            let (replaced, right) = put(below, pair);
            (replaced, [right, None])
        }
        Some(Below::Page(page)) => {
            let (replaced, more) = page.put(pair);
            (
                replaced,
                more.map(|page| page.map(|page| Child { from: page.first(), below: Below::Page(page) })),
            )
        }
        None => {
            let mut page = Page::default();
            page.put(pair);
            (None, [Some(Child { from: Key::default(), below: Below::Page(page) }), None])
        }
    };
    if more[0].is_none() {
        return (replaced, None);
    }
    let mut children: Vec<Child> = children.iter_mut().map(mem::take).collect();
    let behind = children.len().min(at + 1);
    children.splice(behind..behind, more.into_iter().flatten());
    let right = if children.len() > WIDTH { children.split_off(children.len() / 2) } else { Vec::new() };
    *branch = children.into();
    let from = right.first().map(|child| child.from.clone());
    (replaced, from.map(|from| Child { from, below: Below::Branch(right.into()) }))
}

/// Returns whether the branch is now empty.
fn remove(branch: &mut Arc<Children>, key: &[u8]) -> bool {
    let at = place(branch, key);
    let empty = match Arc::make_mut(branch).get_mut(at).map(|child| &mut child.below) {
        Some(Below::Branch(below)) => remove(below, key),
        Some(Below::Page(page)) => {
            page.remove(key);
            page.is_empty()
        }
        None => false,
    };
    if empty {
        *branch = branch
            .iter()
            .enumerate()
            .filter(|(child, _)| *child != at)
            .map(|(_, child)| child.clone())
            .collect();
    }
    branch.is_empty()
}

/// The pages of a [`Tree`] in order.
pub(in crate::kv) struct Pages<'a> {
    /// The remaining children of each branch on the path from the root.
    way: Vec<slice::Iter<'a, Child>>,
}

impl<'a> Iterator for Pages<'a> {
    type Item = &'a Page;

    fn next(&mut self) -> Option<&'a Page> {
        loop {
            match self.way.last_mut()?.next() {
                Some(Child { below: Below::Branch(branch), .. }) => self.way.push(branch.iter()),
                Some(Child { below: Below::Page(page), .. }) => return Some(page),
                None => {
                    self.way.pop();
                }
            }
        }
    }
}
