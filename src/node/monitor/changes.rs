//! The stream of changes of leader and membership.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use tokio::sync::watch;

use crate::node::core::cluster_view::ClusterView;

type NextViewFuture =
    Pin<Box<dyn Future<Output = Option<(ClusterView, watch::Receiver<ClusterView>)>> + Send>>;

/// The current [`ClusterView`], then each one that differs: see [`Monitor::changes`](super::Monitor::changes). A slow reader
/// skips to the latest. The stream ends when the node has stopped.
pub struct ClusterChanges(Option<NextViewFuture>);

impl ClusterChanges {
    pub(super) fn new(mut views: watch::Receiver<ClusterView>) -> Self {
        views.mark_changed();
        Self(Some(next_view(views)))
    }

    pub(super) fn ended() -> Self {
        Self(None)
    }

    /// The next view; `None` once the node has stopped. Cancel safe.
    pub async fn next(&mut self) -> Option<ClusterView> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

fn next_view(mut views: watch::Receiver<ClusterView>) -> NextViewFuture {
    Box::pin(async move {
        views.changed().await.ok()?;
        let view = views.borrow_and_update().clone();
        Some((view, views))
    })
}

impl Stream for ClusterChanges {
    type Item = ClusterView;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<ClusterView>> {
        let Some(next) = &mut self.0 else { return Poll::Ready(None) };
        let (view, views) = ready!(next.as_mut().poll(context)).unzip();
        self.0 = views.map(next_view);
        Poll::Ready(view)
    }
}

impl fmt::Debug for ClusterChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterChanges")
    }
}
