//! The I/O loop of one Redis connection.
//!
//! The loop moves bytes between the socket and a [`RedisSession`], which executes commands in order and appends their
//! replies to its `output` buffer. Many clients read nothing until they have sent their whole pipeline. The loop
//! therefore keeps reading and executing while replies wait in that buffer; otherwise both sides could block in a
//! write.
//!
//! Each iteration of the loop waits for the first of these events, and prefers the earlier ones:
//!
//! 1. The time to log in is over. The connection ends.
//! 2. The waiting replies have been sent.
//! 3. This member has lost its quorum. The connection ends, so that the client tries another member.
//! 4. Commands remain from earlier input. They are executed, after a pause if replies are still unsent.
//! 5. New input has arrived, and is executed.
//! 6. A message for one of the client's subscriptions has arrived, and is appended to `output`.
//!
//! These are the six branches of the `select!`, in order. Two flags decide which of them are enabled:
//!
//! - `has_unsent` enables branch 2. It also delays branch 4, so that a client that reads gets its replies before more
//!   pile up.
//! - `has_more` chooses between branches 4 and 5, so that no new input is read while old commands remain.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::LOGIN_TIMEOUT;
use super::connection_limit::ConnectionPermit;
use super::resp::RespParser;
use super::session::RedisSession;

/// The free capacity that the input buffer has before each read from the socket.
const SOCKET_READ_BYTES: usize = 16 << 10;
/// The largest output buffer, in bytes, that is kept for reuse once it has been sent.
const OUTPUT_BUFFER_CAPACITY_KEPT: usize = 1 << 10;
/// How long the execution of further commands pauses while replies are unsent, so that the client can read them.
const UNSENT_REPLIES_DELAY: Duration = Duration::from_millis(50);
/// How long replies are held back at most while the rest of a pipeline is refused after a timeout.
const REFUSED_PIPELINE_REPLY_DELAY_MAX: Duration = Duration::from_millis(100);
/// How long a closing connection waits for the client to read its last replies.
const CONNECTION_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a closed connection keeps reading and discarding what the client still sends.
const LINGER_AFTER_CLOSE: Duration = Duration::from_secs(2);

/// A client's socket, with or without TLS.
pub(super) trait ClientStream: AsyncRead + AsyncWrite + Send {}

impl<S: AsyncRead + AsyncWrite + Send> ClientStream for S {}

/// Serves one client until the connection ends.
///
/// `cut_off` completes when this member has lost its quorum. The connection then ends between two commands, and without
/// an error message, which the client could mistake for the reply to a command.
pub(super) async fn serve_redis_session(
    stream: Pin<Box<dyn ClientStream>>,
    mut session: RedisSession,
    mut permit: ConnectionPermit,
    cut_off: impl Future<Output = ()>,
) -> io::Result<()> {
    let mut cut_off = pin!(cut_off);
    let (mut reader, mut writer) = tokio::io::split(stream);
    let mut parser = RespParser::default();
    let mut input = BytesMut::new();

    // Whether replies remain to be written or flushed.
    let mut has_unsent = false;
    let mut login_deadline = Instant::now() + LOGIN_TIMEOUT;
    // Whether commands may remain that can be executed without reading more input.
    let mut has_more = false;

    while session.is_open() {
        input.reserve(SOCKET_READ_BYTES);
        has_unsent |= !session.output.is_empty();
        let is_authenticated = session.is_authenticated();
        let is_subscribed = !session.subscriptions.is_empty();

        // The listener has a limit on logged-in clients, apart from its limit on connections. Once the client has
        // logged in, count it against that limit, and close the connection if the limit is reached.
        if is_authenticated && !permit.try_count_as_authenticated() {
            session.output.extend_from_slice(b"-ERR max number of clients reached\r\n");
            break;
        }

        // `select!` evaluates the expression of a disabled branch too. Wrapping each timer in an async block creates
        // the timer only when its branch is polled.
        let pause = if has_unsent { UNSENT_REPLIES_DELAY } else { Duration::ZERO };
        tokio::select! {
            biased;
            () = async move { sleep_until(login_deadline).await }, if !is_authenticated => break,
            sent = poll_fn(|context| poll_write_all(context, &mut writer, &mut session.output)), if has_unsent => {
                sent?;
                has_unsent = false;
            }
            () = &mut cut_off => break,
            () = async move { sleep(pause).await }, if has_more => {
                has_more = execute_input(&mut session, &mut parser, &mut input, &mut reader).await?;
            }
            read = reader.read_buf(&mut input), if !has_more => match read? {
                0 => break,
                _ => has_more = execute_input(&mut session, &mut parser, &mut input, &mut reader).await?,
            },
            event = session.subscriptions.next_published(), if is_subscribed => session.push_published(event),
        }

        if is_authenticated && !session.is_authenticated() {
            // `RESET` logs the client out, and the login timeout then applies again.
            login_deadline = Instant::now() + LOGIN_TIMEOUT;
        }
    }

    // Send the last replies, unless the client takes too long to read them.
    let close = async {
        writer.write_all(&session.output).await?;
        writer.shutdown().await
    };
    timeout(CONNECTION_CLOSE_TIMEOUT, close).await??;

    if !input.is_empty() {
        // Closing a socket with unread input resets it, and a client that is still sending would never see the reason.
        let _ended = timeout(LINGER_AFTER_CLOSE, tokio::io::copy(&mut reader, &mut tokio::io::sink())).await;
    }
    Ok(())
}

/// Sends the error reply `why` to a client that may run no command, and ends the connection.
pub(super) async fn refuse(mut stream: Pin<Box<dyn ClientStream>>, why: &str) -> io::Result<()> {
    let close = async {
        stream.write_all(format!("-{why}\r\n").as_bytes()).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
    };
    timeout(LINGER_AFTER_CLOSE, close).await?
}

/// Executes the commands in `input`, and returns whether more commands may remain.
///
/// The session does the executing. This function adds the handling of a *refused pipeline*:
///
/// 1. A client sends 100 commands at once, and the first one times out.
/// 2. The session answers the following commands that need the cluster with `TRYAGAIN`, so that they do not each wait
///    for a timeout.
/// 3. The session cannot tell where the pipeline ends. So this function feeds it all input that has already arrived,
///    and then ends the refusal.
async fn execute_input(
    session: &mut RedisSession,
    parser: &mut RespParser,
    input: &mut BytesMut,
    reader: &mut (impl AsyncRead + Unpin),
) -> io::Result<bool> {
    let mut has_more = session.execute_input(parser, input).await;
    if !session.is_refusing_pipeline() {
        return Ok(has_more);
    }

    // No reply is sent during this loop, so whatever arrives cannot be the client's reaction to the timeout.
    let flush_at = Instant::now() + REFUSED_PIPELINE_REPLY_DELAY_MAX;
    while session.is_open() && session.is_refusing_pipeline() {
        // Let the caller send the replies so far. It calls again, because more commands may remain.
        if Instant::now() > flush_at {
            return Ok(true);
        }

        input.reserve(SOCKET_READ_BYTES);
        if !has_more {
            // A zero timeout tries the read without waiting for input, and its expiry counts as 0 bytes. The `?` is for
            // an error of the socket. If nothing has arrived, the pipeline has ended.
            let arrived = timeout(Duration::ZERO, reader.read_buf(input)).await.unwrap_or(Ok(0))?;
            if arrived == 0 {
                session.stop_refusing_pipeline();
                break;
            }
        }
        has_more = session.execute_input(parser, input).await;
    }

    Ok(has_more)
}

/// Writes and flushes all of `output`.
///
/// `write_all` would lose track of its progress when another branch of the `select!` wins. This function removes the
/// written bytes from `output`, so the caller may stop polling at any time and resume later.
fn poll_write_all(
    context: &mut Context<'_>,
    writer: &mut (impl AsyncWrite + Unpin),
    output: &mut BytesMut,
) -> Poll<io::Result<()>> {
    while !output.is_empty() {
        match ready!(Pin::new(&mut *writer).poll_write(context, output))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => output.advance(written),
        }
    }

    // Free the buffer if a large reply has grown it. `capacity()` omits the bytes that `advance` has passed, so it
    // cannot tell. `try_reclaim(n)` takes those bytes back, and succeeds if the whole allocation holds at least `n`.
    if output.try_reclaim(OUTPUT_BUFFER_CAPACITY_KEPT + 1) {
        *output = BytesMut::new();
    }

    Pin::new(writer).poll_flush(context)
}
