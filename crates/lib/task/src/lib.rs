//! Spawns Tokio tasks with their types erased.
//!
//! **Why a crate**: Tokio compiles its whole task machinery up to four times for each type of future
//! or closure that it spawns. Boxed tasks share one copy, for the price of an allocation.
//!
//! **Must not know**: any other crate of the workspace.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::task::{JoinError, JoinHandle};

/// A future whose code is compiled where it is boxed. An `async fn` is compiled again in each crate
/// that awaits it.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

type AnyOutput = Box<dyn Any + Send>;

/// Erases a future's type, for a `JoinSet` or another runtime.
pub fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(future)
}

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(future))
}

/// Like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingTask<T> {
    BlockingTask { handle: spawn_erased(Box::new(move || Box::new(work()))), output: PhantomData }
}

fn spawn_erased(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    tokio::task::spawn_blocking(work)
}

/// The result of [`spawn_blocking`]. Dropping it detaches the work.
pub struct BlockingTask<T> {
    handle: JoinHandle<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let output = std::task::ready!(Pin::new(&mut self.handle).poll(context))?;
        Poll::Ready(Ok(*output.downcast().expect("the work returns a T")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_task_returns_its_value_or_its_panic() {
        assert_eq!(spawn_blocking(|| vec![7]).await.unwrap(), [7]);
        assert!(spawn_blocking::<()>(|| panic!("planted")).await.unwrap_err().is_panic());
    }
}
