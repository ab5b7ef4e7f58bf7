//! The value of `notify-keyspace-events`: a set of letters that select events and channels.

use std::fmt;

/// A letter's position is its bit in the cluster setting, so the order must not change.
const LETTERS: &[u8] = b"g$lshzxetdnKE";

/// A set of letters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventFlags(u16);

impl EventFlags {
    pub const GENERIC: EventFlags = EventFlags(1);
    pub const STRING: EventFlags = EventFlags(1 << 1);
    pub const LIST: EventFlags = EventFlags(1 << 2);
    pub const SET: EventFlags = EventFlags(1 << 3);
    pub const HASH: EventFlags = EventFlags(1 << 4);
    pub const SORTED_SET: EventFlags = EventFlags(1 << 5);
    pub const EXPIRED: EventFlags = EventFlags(1 << 6);
    pub const STREAM: EventFlags = EventFlags(1 << 8);
    pub const NEW: EventFlags = EventFlags(1 << 10);
    /// Publish on `__keyspace@DATABASE__:KEY`.
    pub const KEYSPACE_CHANNEL: EventFlags = EventFlags(1 << 11);
    /// Publish on `__keyevent@DATABASE__:EVENT`.
    pub const KEYEVENT_CHANNEL: EventFlags = EventFlags(1 << 12);
    /// The letters that `A` stands for.
    const ALL: EventFlags = EventFlags((1 << 10) - 1);

    /// Returns `None` if a letter is not supported.
    pub fn parse(letters: &[u8]) -> Option<EventFlags> {
        let bits = |letter: &u8| match letter {
            b'A' => Some(EventFlags::ALL.0),
            _ => LETTERS.iter().position(|known| known == letter).map(|bit| 1 << bit),
        };
        letters.iter().try_fold(0, |all, letter| Some(all | bits(letter)?)).map(EventFlags)
    }

    pub fn from_bits(bits: u16) -> EventFlags {
        EventFlags(bits)
    }

    pub fn bits(self) -> u16 {
        self.0
    }

    pub fn contains(self, other: EventFlags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether the flags select at least one channel and one class of events.
    pub fn is_on(self) -> bool {
        let channels = EventFlags::KEYSPACE_CHANNEL.0 | EventFlags::KEYEVENT_CHANNEL.0;
        self.0 & channels != 0 && self.0 & !channels != 0
    }
}

impl fmt::Display for EventFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (all, rest) = match self.contains(EventFlags::ALL) {
            true => ("A", self.0 & !EventFlags::ALL.0),
            false => ("", self.0),
        };
        let letters = LETTERS.iter().enumerate().filter(|(bit, _)| rest & (1 << bit) != 0);
        write!(f, "{all}{}", letters.map(|(_, letter)| char::from(*letter)).collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_are_normalized_as_in_redis() {
        let parse = |letters: &str| EventFlags::parse(letters.as_bytes());
        for (given, shown, is_on) in [
            ("", "", false),
            ("Egx", "gxE", true),
            ("KEA", "AKE", true),
            ("K", "K", false),
            ("$$", "$", false),
        ] {
            let flags = parse(given).unwrap();
            assert_eq!((flags.to_string().as_str(), flags.is_on()), (shown, is_on));
        }
        assert_eq!((parse("Km"), parse("k")), (None, None));
        assert_eq!(parse("Egx").unwrap().bits(), 4161, "the bits are stored");
    }
}
