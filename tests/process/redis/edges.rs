//! Every command on keys, in each form that its help allows, with the numbers and texts at which programs break: each is
//! answered, and the node lives on. `NODENOMAD_REDIS_SEED=N` draws others.

use super::{Chance, Line, open_to};

pub(super) const HELP: &str = include_str!("../../../src/gateway/redis/commands.txt");
const TRIES: usize = 40;
const EDGES: &str = "0 1 1 2 -1 -2 2147483648 4294967296 4611686018427387904 9223372036854775807 9223372036854775806 \
    -9223372036854775807 -9223372036854775808 18446744073709551615 18446744073709551615-18446744073709551615 \
    1e308 -1e308 1e-400 inf -inf nan (1 ( [ [a - + * 0-0 (0-0 1-* a \u{e4}\r\n ";
/// A group of commands, and what makes a key of theirs.
pub(super) const GROUPS: [(&str, &str); 7] = [
    ("string", "SET # 1"),
    ("generic", "SET # 1 EX 1000"),
    ("hash", "HSET # 1 1 a 9223372036854775807"),
    ("list", "RPUSH # 1 a 1"),
    ("set", "SADD # 1 a"),
    ("sorted_set", "ZADD # 1 1 inf a -inf 2"),
    ("stream", "XADD # 1-1 a 1"),
];

/// Cuts where a letter stands outside of all brackets.
fn cut(form: &str, at: char) -> Vec<&str> {
    let mut depth = 0;
    let is_cut = |letter| {
        depth += i32::from("[(".contains(letter)) - i32::from("])".contains(letter));
        depth == 0 && letter == at
    };
    form.split(is_cut).collect()
}

pub(super) fn draw<'f>(form: &'f str, chance: &Chance, words: &mut Vec<&'f str>) {
    let pick = |all: &[&'f str]| all[chance.between(0, all.len() as u64) as usize];
    for part in cut(pick(&cut(form, '|')), ' ') {
        match part.trim_end_matches('.') {
            "" => {}
            part if part.starts_with('[') && chance.between(0, 2) == 0 => {}
            part if part.starts_with(['[', '(']) => draw(&part[1..part.len() - 1], chance, words),
            "key" | "newkey" | "source" | "destination" => words.push(pick(&["a", "z"])),
            "numkeys" if chance.between(0, 4) > 0 => words.push("1"),
            part if part.starts_with(char::is_lowercase) => {
                words.push(pick(&EDGES.split(' ').collect::<Vec<_>>()))
            }
            part => words.push(part),
        }
    }
}

#[test]
fn whatever_is_asked_is_answered() {
    let seed = std::env::var("NODENOMAD_REDIS_SEED").map_or(1, |seed| seed.parse().unwrap());
    let ((cluster, port), chance) = (open_to("admin"), Chance::from_seed(seed));
    let (mut line, mut asked, mut done) = (Line::open(port), 0, 0);
    for (group, make) in GROUPS {
        let commands = HELP.split(&format!("@{group}\n")).nth(1).expect(group).lines();
        for command in commands.take_while(|command| !command.is_empty()) {
            let [name, _, form, ..] = command.split(" | ").collect::<Vec<_>>()[..] else {
                panic!("{command}")
            };
            for _ in 0..TRIES {
                let mut words: Vec<&str> = name.split(' ').collect();
                draw(form, &chance, &mut words);
                println!("{words:?}");
                // In a transaction nothing waits.
                for before in ["MULTI", "DEL a z", &make.replace('#', "a"), &make.replace('#', "z")] {
                    line.ask(before);
                }
                line.ask(&words.join(" "));
                (asked, done) = (asked + 1, done + usize::from(!line.ask("EXEC").contains("-E")));
                if !name.starts_with('b') && !words.contains(&"BLOCK") {
                    line.ask(&words.join(" "));
                }
            }
        }
    }
    assert!(asked > 100 * TRIES && done > asked / 3, "{done} of {asked} were carried out, which says little");
    assert!(!cluster.logs().contains("panicked"), "{}", cluster.logs());
}
