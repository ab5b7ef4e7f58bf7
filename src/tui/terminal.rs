//! The terminal itself: taken, drawn on, and given back as it was, also after a panic.
//!
//! Promises: it is drawn only when something has happened, and then once for all that has; whoever leaves, or
//! is killed politely, finds the terminal as it was.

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

use nodenomad_client::Client;
use nodenomad_model::id::MigrationId;
use nodenomad_net::wire::{MigrationOrder, MigrationOrderKind, admin_request};

use super::app::{App, Effect, Event, Options};
use super::draw;
use super::feed::Feed;
use super::look::Look;

/// How often it is looked whether what is shown has become old.
const TICK: Duration = Duration::from_secs(1);
/// Events that are taken in before the next frame, at most.
const EVENTS_A_FRAME: usize = 64;

/// The terminal is ours at the moment.
static IS_TAKEN: AtomicBool = AtomicBool::new(false);

/// Gives the terminal back when dropped.
struct Taken;

impl Taken {
    fn take(with_mouse: bool) -> io::Result<Taken> {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            give_back();
            before(panic);
        }));
        enable_raw_mode()?;
        IS_TAKEN.store(true, Ordering::SeqCst);
        let taken = Taken;
        execute!(stdout(), EnterAlternateScreen, cursor::Hide)?;
        if with_mouse {
            execute!(stdout(), EnableMouseCapture)?;
        }
        Ok(taken)
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        give_back();
    }
}

/// Harmless if it is not ours. What cannot be undone now cannot be undone at all.
fn give_back() {
    if IS_TAKEN.swap(false, Ordering::SeqCst) {
        let _ = execute!(stdout(), DisableMouseCapture, LeaveAlternateScreen, cursor::Show);
        let _ = disable_raw_mode();
    }
}

/// Shows the cluster until somebody has seen enough. Returns what was known in the end.
pub async fn run(client: Client, options: Options, look: Look, with_mouse: bool) -> io::Result<App> {
    let mut terminate = signal(SignalKind::terminate())?;
    let taken = Taken::take(with_mouse)?;
    let mut terminal = Terminal::new(CrosstermBackend::new(stdout()))?;
    let mut feed = Feed::new(client.clone(), options.every);
    let mut app = App::new(options, Instant::now());
    let (width, height) = crossterm::terminal::size()?;
    app.update(Event::Size(width, height), Instant::now());
    let mut typed = EventStream::new();
    let mut orders: FuturesUnordered<BoxFuture<'static, Event>> = FuturesUnordered::new();
    let mut tick = Instant::now() + TICK;
    loop {
        terminal.draw(|frame| {
            draw::draw(&app, frame.buffer_mut());
            look.apply(frame.buffer_mut());
        })?;
        let event = tokio::select! {
            biased;
            _ = terminate.recv() => break,
            event = typed.next() => match event {
                Some(event) => translated(event?, &app),
                None => break,
            },
            Some(ordered) = orders.next() => Some(ordered),
            told = feed.next(app.asks()) => Some(told),
            () = tokio::time::sleep_until(tick) => {
                tick = Instant::now() + TICK;
                Some(Event::Tick)
            }
        };
        // Whatever else was typed meanwhile is in the same frame.
        let mut events: Vec<Event> = event.into_iter().collect();
        while events.len() < EVENTS_A_FRAME
            && let Some(event) = at_hand(&mut typed).await
        {
            events.extend(translated(event?, &app));
        }
        let mut quits = false;
        for event in events {
            match app.update(event, Instant::now()) {
                None => {}
                Some(Effect::Quit) => quits = true,
                Some(Effect::Copy(text)) => copy(&text)?,
                Some(Effect::Order { migration, order: kind }) => {
                    orders.push(give_order(client.clone(), migration, kind).boxed());
                }
            }
        }
        if quits {
            break;
        }
    }
    drop(taken);
    Ok(app)
}

/// What was typed and not taken in yet, without waiting for more. The stream remembers who looked last and
/// wakes only that one: so it must be whoever waits for it next.
async fn at_hand(typed: &mut EventStream) -> Option<io::Result<event::Event>> {
    std::future::poll_fn(|context| match typed.poll_next_unpin(context) {
        Poll::Ready(event) => Poll::Ready(event),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

/// What the terminal says, as far as it matters.
fn translated(event: event::Event, app: &App) -> Option<Event> {
    match event {
        event::Event::Key(key) => Some(Event::Key(key)),
        event::Event::Mouse(mouse) => match mouse.kind {
            MouseEventKind::Moved | MouseEventKind::Drag(_) | MouseEventKind::Up(_) => None,
            _ => Some(Event::Mouse(mouse, draw::places(app))),
        },
        event::Event::Resize(width, height) => Some(Event::Size(width, height)),
        _ => None,
    }
}

/// Asks the terminal to put a text where it can be pasted from (OSC 52). Not every terminal does.
fn copy(text: &str) -> io::Result<()> {
    let mut out = stdout();
    write!(out, "\x1b]52;c;{}\x07", BASE64_STANDARD.encode(text))?;
    out.flush()
}

async fn give_order(client: Client, migration: u64, kind: MigrationOrderKind) -> Event {
    let id = MigrationId(migration);
    let order = MigrationOrder { id: migration, order: kind.into() };
    let what = match kind {
        MigrationOrderKind::OrderPause => "is to pause",
        MigrationOrderKind::OrderResume => "is to go on",
        MigrationOrderKind::OrderCancel => "is given up",
        MigrationOrderKind::OrderUndo => "is being undone",
        MigrationOrderKind::OrderUnspecified => "is left as it is",
    };
    match client.admin(admin_request::Body::MigrationOrder(order)).await {
        Ok(_) => Event::Ordered(format!("{id} {what}")),
        Err(error) => Event::Ordered(format!("{id} has heard nothing: {error}")),
    }
}
