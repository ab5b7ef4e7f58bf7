//! Terminal I/O: enters raw mode, runs the event loop, and restores the terminal.
//!
//! The screen is redrawn only after an event, and once for all pending events. The terminal is restored after
//! a normal exit, a signal to quit or a panic, and while the user's editor runs. SIGCONT and Ctrl-L set the terminal up
//! again, because other programs may have used it.

use std::io::{self, Stdout, Write, stdout};
use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use crossterm::event::{
    self, DisableBracketedPaste, DisableMouseCapture, EnableBracketedPaste, EnableMouseCapture, EventStream,
    KeyCode, KeyEvent, KeyModifiers, MouseEventKind,
};
use crossterm::terminal::{EnterAlternateScreen, LeaveAlternateScreen, disable_raw_mode, enable_raw_mode};
use crossterm::{cursor, execute};
use futures_util::StreamExt;
use futures_util::future::select_all;
use ratatui::Terminal;
use ratatui::backend::CrosstermBackend;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use nodenomad_client::Client;
use nodenomad_net::exec::Exec;

use super::app::{App, Effect, Event, Options};
use super::draw;
use super::host::Host;
use super::key_tree::Loader;
use super::poller::{Poller, complete_once, poll_once};
use super::tabs::Screen;
use super::tasks::Tasks;
use super::theme::TerminalCapabilities;

/// How often to check whether the displayed data has become stale.
const TICK: Duration = Duration::from_secs(1);
/// Maximum number of events to process before drawing the next frame.
const EVENTS_PER_FRAME_MAX: usize = 64;
const REDRAW: KeyEvent = KeyEvent::new(KeyCode::Char('l'), KeyModifiers::CONTROL);
/// How long the process can outlive its terminal.
const HANGUP_GRACE: Duration = Duration::from_secs(10);

/// Whether the terminal is currently in raw mode.
static IS_RAW_MODE: AtomicBool = AtomicBool::new(false);

/// Restores the terminal when dropped.
struct TerminalGuard;

/// The monitor's use of the terminal. Dropping it also stops the thread that reads the input.
struct Console {
    input: EventStream,
    _guard: TerminalGuard,
}

impl Console {
    /// Takes over the terminal, and reports its size to `app`. The next frame is drawn in full.
    fn enter(
        terminal: &mut Terminal<CrosstermBackend<Stdout>>,
        app: &mut App,
        with_mouse: bool,
    ) -> io::Result<Console> {
        enable_raw_mode()?;
        IS_RAW_MODE.store(true, Ordering::SeqCst);
        let guard = TerminalGuard;
        execute!(stdout(), EnterAlternateScreen, EnableBracketedPaste, cursor::Hide)?;
        if with_mouse {
            execute!(stdout(), EnableMouseCapture)?;
        }
        let size = terminal.size()?;
        app.update(Event::Size(size.width, size.height), Instant::now());
        terminal.resize(size.into())?;
        Ok(Console { input: EventStream::new(), _guard: guard })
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
        let _ = execute!(
            stdout(),
            DisableMouseCapture,
            DisableBracketedPaste,
            LeaveAlternateScreen,
            cursor::Show
        );
        let _ = disable_raw_mode();
    }
}

/// Runs the monitor until the user quits, and returns its final state.
pub async fn run(
    client: Client,
    host: &dyn Host,
    options: Options,
    capabilities: TerminalCapabilities,
    with_mouse: bool,
) -> io::Result<App> {
    let listen = |number: Signal| signal(SignalKind::from_raw(number.as_raw()));
    let mut quit = [listen(Signal::TERM)?, listen(Signal::HUP)?, listen(Signal::QUIT)?];
    let mut quit = select_all(quit.each_mut().map(|signal| Box::pin(signal.recv())));
    let (mut resumed, mut hangup) = (listen(Signal::CONT)?, listen(Signal::HUP)?);
    Exec::Threads.spawn(async move {
        // crossterm never returns from a read during which the terminal is closed.
        hangup.recv().await;
        tokio::time::sleep(HANGUP_GRACE).await;
        std::process::exit(128 + Signal::HUP.as_raw());
    });
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        restore_terminal();
        before(panic);
    }));
    let mut poller = Poller::new(client.clone(), options.interval);
    let mut loader = Loader::new(client);
    let mut tasks = Tasks::new(host);
    let mut app = App::new(options, Instant::now());
    app.is_local = host.local_cluster().is_some();
    // Its destructor only shows the cursor, and panics if the terminal has been closed.
    let mut terminal = ManuallyDrop::new(Terminal::new(CrosstermBackend::new(stdout()))?);
    let mut console = Console::enter(&mut terminal, &mut app, with_mouse)?;
    let mut tick = Instant::now() + TICK;
    loop {
        loader.sync(&mut app.key_tree, app.screen == Screen::Keys);
        terminal.draw(|frame| {
            draw::draw(&app, frame.buffer_mut());
            capabilities.apply(frame.buffer_mut());
        })?;
        let event = tokio::select! {
            biased;
            _ = &mut quit => return Ok(app),
            _ = resumed.recv() => Some(Event::Key(REDRAW)),
            event = console.input.next() => match event {
                Some(event) => translate_event(event?, &app),
                None => return Ok(app),
            },
            response = poller.next(&app) => Some(response),
            () = tokio::time::sleep_until(tick) => {
                tick = Instant::now() + TICK;
                Some(Event::Tick)
            }
            event = tasks.next() => Some(event),
            update = loader.next() => Some(Event::KeyTree(Box::new(update))),
        };
        // Process all pending input before drawing the next frame.
        let mut events: Vec<Event> = event.into_iter().collect();
        while events.len() < EVENTS_PER_FRAME_MAX
            && let Some(event) = poll_input(&mut console.input).await
        {
            events.extend(translate_event(event?, &app));
        }
        for event in events {
            if matches!(event, Event::Key(key) if key == REDRAW) {
                drop(console);
                console = Console::enter(&mut terminal, &mut app, with_mouse)?;
                continue;
            }
            match app.update(event, Instant::now()) {
                None => {}
                Some(Effect::Quit) => return Ok(app),
                Some(Effect::Copy(text)) => copy(&text)?,
                Some(Effect::Edit(content)) => {
                    drop(console);
                    let mut editor = host.edit(content);
                    let result = loop {
                        let event = tokio::select! {
                            biased;
                            _ = &mut quit => return Ok(app),
                            result = &mut editor => break result,
                            response = poller.next(&app) => response,
                            event = tasks.next() => event,
                        };
                        app.update(event, Instant::now());
                    };
                    console = Console::enter(&mut terminal, &mut app, with_mouse)?;
                    app.update(Event::Edited(result), Instant::now());
                    // The remaining keys were meant for the editor.
                    break;
                }
                Some(effect) => tasks.start(effect, &mut app),
            }
        }
    }
}

/// Loads the data of the first screen for [`draw::as_text`], without a terminal.
pub async fn load_once(client: Client, options: Options) -> Result<App, String> {
    let mut app = App::new(options, Instant::now());
    match poll_once(client.clone(), app.next_request()).await {
        Event::Failed(why) => return Err(why),
        Event::Forbidden(why) if app.screen != Screen::Keys => return Err(why),
        event => app.update(event, Instant::now()),
    };
    complete_once(&client, &mut app).await;
    let height = draw::text_height(&app);
    app.heat_map.resize(height);
    if app.screen == Screen::Keys {
        let mut loader = Loader::new(client);
        loader.sync(&mut app.key_tree, true);
        while app.key_tree.is_loading() {
            app.key_tree.apply(loader.next().await);
            loader.sync(&mut app.key_tree, true);
        }
    }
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
        event::Event::Paste(text) => Some(Event::Paste(text)),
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
