//! Receives Unix signals. Once a signal has a handler, it no longer ends or suspends the process.

use futures_util::future::select_all;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

use crate::output::failure::{Failure, OrFail};

/// The signals that a command handles itself.
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Handles Ctrl-C.
    pub fn interrupt() -> Result<Signals, Failure> {
        Signals(Vec::new()).and(&[Signal::INT])
    }

    /// Handles Ctrl-C and SIGTERM.
    pub fn stop() -> Result<Signals, Failure> {
        Signals::interrupt()?.and(&[Signal::TERM])
    }

    /// Also handles these signals.
    pub fn and(mut self, signals: &[Signal]) -> Result<Signals, Failure> {
        for signal in signals {
            let handler = unix::signal(SignalKind::from_raw(signal.as_raw()));
            self.0.push((*signal, handler.or_fail(|| "cannot install signal handlers".to_owned())?));
        }
        Ok(self)
    }

    /// Waits for the next signal. This method is cancel-safe.
    pub async fn next(&mut self) -> Signal {
        let (_, index, _) = select_all(self.0.iter_mut().map(|(_, handler)| Box::pin(handler.recv()))).await;
        self.0[index].0
    }
}
