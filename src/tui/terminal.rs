//! Terminal I/O: enters raw mode, runs the event loop, and restores the terminal.
//!
//! The screen is redrawn only after an event, and once for all pending events. The terminal is restored after
//! a normal exit, a SIGTERM or a panic.

use std::io::{self, Write, stdout};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use crossterm::event::{self, DisableMouseCapture, EnableMouseCapture, EventStream, MouseEventKind};
use crossterm::terminal::{EnterAlternateScreen, LeaveAlternateScreen, disable_raw_mode, enable_raw_mode};
use crossterm::{cursor, execute};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use ratatui::Terminal;
use ratatui::backend::CrosstermBackend;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use nodenomad_admin::migrations::{self, Control};
use nodenomad_client::Client;
use nodenomad_model::id::MigrationId;

use super::app::{App, Effect, Event, Options};
use super::draw;
use super::poller::Poller;
use super::theme::TerminalCapabilities;

/// How often to check whether the displayed data has become stale.
const TICK: Duration = Duration::from_secs(1);
/// Maximum number of events to process before drawing the next frame.
const EVENTS_PER_FRAME_MAX: usize = 64;

/// Whether the terminal is currently in raw mode.
static IS_RAW_MODE: AtomicBool = AtomicBool::new(false);

/// Restores the terminal when dropped.
struct TerminalGuard;

impl TerminalGuard {
    fn enter(with_mouse: bool) -> io::Result<TerminalGuard> {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            restore_terminal();
            before(panic);
        }));
        enable_raw_mode()?;
        IS_RAW_MODE.store(true, Ordering::SeqCst);
        let guard = TerminalGuard;
        execute!(stdout(), EnterAlternateScreen, cursor::Hide)?;
        if with_mouse {
            execute!(stdout(), EnableMouseCapture)?;
        }
        Ok(guard)
    }
}

impl Drop for TerminalGuard {
    fn drop(&mut self) {
        restore_terminal();
    }
}

/// Restores the terminal if it is in raw mode. Errors are ignored, because there is no other way to restore
/// it.
fn restore_terminal() {
    if IS_RAW_MODE.swap(false, Ordering::SeqCst) {
        let _ = execute!(stdout(), DisableMouseCapture, LeaveAlternateScreen, cursor::Show);
        let _ = disable_raw_mode();
    }
}

/// Runs the monitor until the user quits, and returns its final state.
pub async fn run(
    client: Client,
    options: Options,
    capabilities: TerminalCapabilities,
    with_mouse: bool,
) -> io::Result<App> {
    let mut terminate = signal(SignalKind::terminate())?;
    let guard = TerminalGuard::enter(with_mouse)?;
    let mut terminal = Terminal::new(CrosstermBackend::new(stdout()))?;
    let mut poller = Poller::new(client.clone(), options.interval);
    let mut app = App::new(options, Instant::now());
    let (width, height) = crossterm::terminal::size()?;
    app.update(Event::Size(width, height), Instant::now());
    let mut input = EventStream::new();
    let mut admin_requests: FuturesUnordered<BoxFuture<'static, Event>> = FuturesUnordered::new();
    let mut tick = Instant::now() + TICK;
    loop {
        terminal.draw(|frame| {
            draw::draw(&app, frame.buffer_mut());
            capabilities.apply(frame.buffer_mut());
        })?;
        let event = tokio::select! {
            biased;
            _ = terminate.recv() => break,
            event = input.next() => match event {
                Some(event) => translate_event(event?, &app),
                None => break,
            },
            Some(result) = admin_requests.next() => Some(result),
            response = poller.next(app.next_request()) => Some(response),
            () = tokio::time::sleep_until(tick) => {
                tick = Instant::now() + TICK;
                Some(Event::Tick)
            }
        };
        // Process all pending input before drawing the next frame.
        let mut events: Vec<Event> = event.into_iter().collect();
        while events.len() < EVENTS_PER_FRAME_MAX
            && let Some(event) = poll_input(&mut input).await
        {
            events.extend(translate_event(event?, &app));
        }
        let mut quits = false;
        for event in events {
            match app.update(event, Instant::now()) {
                None => {}
                Some(Effect::Quit) => quits = true,
                Some(Effect::Copy(text)) => copy(&text)?,
                Some(Effect::AdminRequest { migration, order: kind }) => {
                    admin_requests.push(send_migration_request(client.clone(), migration, kind).boxed());
                }
            }
        }
        if quits {
            break;
        }
    }
    drop(guard);
    Ok(app)
}

/// Returns a pending input event without waiting. The stream wakes only the task that polled it last, so it
/// must be polled with the waker of the task that will wait on it next.
async fn poll_input(input: &mut EventStream) -> Option<io::Result<event::Event>> {
    std::future::poll_fn(|context| match input.poll_next_unpin(context) {
        Poll::Ready(event) => Poll::Ready(event),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

/// Converts a terminal event into a monitor event. Returns `None` for irrelevant events.
fn translate_event(event: event::Event, app: &App) -> Option<Event> {
    match event {
        event::Event::Key(key) => Some(Event::Key(key)),
        event::Event::Mouse(mouse) => match mouse.kind {
            MouseEventKind::Moved | MouseEventKind::Drag(_) | MouseEventKind::Up(_) => None,
            _ => Some(Event::Mouse(mouse, draw::clickable_areas(app))),
        },
        event::Event::Resize(width, height) => Some(Event::Size(width, height)),
        _ => None,
    }
}

/// Copies text to the clipboard with the OSC 52 escape sequence, which not every terminal supports.
fn copy(text: &str) -> io::Result<()> {
    let mut out = stdout();
    write!(out, "\x1b]52;c;{}\x07", BASE64_STANDARD.encode(text))?;
    out.flush()
}

async fn send_migration_request(client: Client, migration: u64, action: Control) -> Event {
    Event::AdminResult(match migrations::control(&client, MigrationId(migration), action).await {
        Ok(outcome) => [vec![outcome.summary], outcome.warnings].concat().join("; "),
        Err(error) => error.to_string(),
    })
}
