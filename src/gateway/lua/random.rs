//! `math.random`: after a seed the same numbers as in Redis, on every machine.
//!
//! A linear congruence of 48 bits, the one that C calls `lrand48`. Does not: keep anybody from guessing the next.

use super::value::{Answer, Arguments, Failure, Value};

const FACTOR: u64 = 0x5_deec_e66d;
const SUMMAND: u64 = 0xb;
const MASK: u64 = (1 << 48) - 1;
/// What a seed has in its lowest 16 bits.
const SEED_LOW: u64 = 0x330e;
/// Numbers are below this.
const END: u64 = i32::MAX as u64;

/// Where the sequence stands.
#[derive(Clone, Copy, Debug)]
pub struct Random(u64);

impl Random {
    /// Anywhere in the sequence.
    pub fn at(place: u64) -> Random {
        Random(place & MASK)
    }

    fn seeded(seed: i32) -> Random {
        Random(u64::from(seed as u32) << 16 | SEED_LOW)
    }

    /// From 0 to below 1.
    fn next(&mut self) -> f64 {
        self.0 = self.0.wrapping_mul(FACTOR).wrapping_add(SUMMAND) & MASK;
        ((self.0 >> 17) % END) as f64 / END as f64
    }

    /// `math.random(low, high)`.
    pub fn number(&mut self, arguments: Arguments<'_>) -> Answer {
        let drawn = self.next();
        let (low, high) = match arguments.count() {
            0 => return Ok(vec![Value::Number(drawn)]),
            1 => (1, integer(arguments, 1)?),
            2 => (integer(arguments, 1)?, integer(arguments, 2)?),
            _ => return Err(Failure::text("wrong number of arguments")),
        };
        if low > high {
            return Err(Failure::Argument(arguments.count(), "interval is empty".to_owned()));
        }
        let width = f64::from(high) - f64::from(low) + 1.0;
        Ok(vec![Value::Number((drawn * width).floor() + f64::from(low))])
    }

    /// `math.randomseed(seed)`.
    pub fn seed(&mut self, arguments: Arguments<'_>) -> Answer {
        *self = Random::seeded(integer(arguments, 1)?);
        Ok(Vec::new())
    }
}

fn integer(arguments: Arguments<'_>, number: usize) -> Result<i32, Failure> {
    Ok(arguments.integer(number)? as i32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::Argument;

    #[test]
    fn a_seed_decides_all_numbers() {
        let draw = |seed| {
            let mut random = Random::seeded(seed);
            let given = [Argument::Number(10.0), Argument::Number(20.0)];
            let mut number = || match random.number(Arguments(&given)).unwrap()[..] {
                [Value::Number(number)] => number,
                _ => panic!("one number"),
            };
            (0..100).map(|_| number()).collect::<Vec<_>>()
        };
        assert_eq!(draw(0), draw(0));
        assert_ne!(draw(0), draw(1));
        assert!(draw(7).iter().all(|number| (10.0..=20.0).contains(number) && number.fract() == 0.0));
        let given = [Argument::Number(2.0), Argument::Number(1.0)];
        let told = Failure::Argument(2, "interval is empty".to_owned());
        assert_eq!(Random::seeded(0).number(Arguments(&given)), Err(told));
    }
}
