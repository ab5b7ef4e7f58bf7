//! A pseudo-terminal with a screen emulator, so that tests can check what a user would see.

use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZero;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The interval for polling the screen.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(30);

/// A pseudo-terminal with a program running on it.
pub struct Terminal {
    input: File,
    screen: Arc<Mutex<vt100::Parser>>,
    child: Child,
}

impl Terminal {
    /// Runs a program on a new terminal of that size.
    pub fn start(mut command: Command, columns: u16, lines: u16) -> Terminal {
        let (mut ours, mut theirs) = (0, 0);
        let mut size = libc::winsize { ws_row: lines, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: the call returns two new descriptors, which have no other owner.
        let (ours, theirs) = unsafe {
            // macOS declares the last two pointers as mutable.
            let opened = libc::openpty(
                &mut ours,
                &mut theirs,
                std::ptr::null_mut(),
                std::ptr::null_mut(),
                &raw mut size,
            );
            assert_eq!(opened, 0, "{}", std::io::Error::last_os_error());
            (OwnedFd::from_raw_fd(ours), OwnedFd::from_raw_fd(theirs))
        };
        let side = || Stdio::from(theirs.try_clone().unwrap());
        command.env("TERM", "xterm-256color").env("LC_ALL", "C.UTF-8").env_remove("NO_COLOR");
        command.stdin(side()).stdout(side()).stderr(side());
        // SAFETY: both calls are allowed between fork and exec. They make the terminal the program's
        // controlling terminal.
        unsafe {
            command.pre_exec(|| match libc::setsid() < 0 || libc::ioctl(0, libc::TIOCSCTTY as _, 0) < 0 {
                true => Err(std::io::Error::last_os_error()),
                false => Ok(()),
            });
        }
        let child = command.spawn().unwrap();
        drop((command, theirs));
        let [lines, columns] = [lines, columns].map(|cells| NonZero::new(cells).unwrap());
        let screen = Arc::new(Mutex::new(vt100::Parser::new(lines, columns, 0)));
        let (mut output, parser) = (File::from(ours.try_clone().unwrap()), screen.clone());
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            // The read fails once no process has the other side open.
            while let Ok(count @ 1..) = output.read(&mut bytes) {
                parser.lock().unwrap().process(&bytes[..count]);
            }
        });
        Terminal { input: ours.into(), screen, child }
    }

    pub fn press(&mut self, keys: &str) {
        self.input.write_all(keys.as_bytes()).unwrap();
    }

    /// Pastes text as a terminal does, with markers only if the program has requested them.
    pub fn paste(&mut self, text: &str) {
        let text = text.replace('\n', "\r");
        let is_marked = self.screen.lock().unwrap().screen().bracketed_paste();
        self.press(&if is_marked { format!("\x1b[200~{text}\x1b[201~") } else { text });
    }

    /// Presses a key repeatedly until the text is on the screen.
    pub fn press_until(&mut self, key: &str, text: &str) {
        let begin = Instant::now();
        while !self.text().contains(text) {
            assert!(begin.elapsed() < TIMEOUT, "{text:?} is not in\n{}", self.text());
            self.press(key);
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the text on the screen.
    pub fn text(&self) -> String {
        self.screen.lock().unwrap().screen().contents()
    }

    /// Returns whether the program is using the alternate screen, as full-screen programs do.
    pub fn is_alternate_screen(&self) -> bool {
        self.screen.lock().unwrap().screen().alternate_screen()
    }

    /// Waits until all the texts are on the screen.
    pub fn wait_for(&self, texts: &[&str]) {
        let begin = Instant::now();
        while !texts.iter().all(|text| self.text().contains(text)) {
            assert!(begin.elapsed() < TIMEOUT, "{texts:?} are not all in\n{}", self.text());
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until the text is on the screen at least `times` times.
    pub fn wait_for_times(&self, text: &str, times: usize) {
        let begin = Instant::now();
        while self.text().matches(text).count() < times {
            assert!(begin.elapsed() < TIMEOUT, "{text:?} does not appear {times} times in\n{}", self.text());
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits for the program to exit, and returns its exit code.
    pub fn wait(&mut self) -> Option<i32> {
        self.child.wait().unwrap().code()
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The program may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
