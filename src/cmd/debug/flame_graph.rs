//! Renders a CPU profile as a flame graph in SVG, or as folded stacks for other tools.
//!
//! The SVG has no script, so it is safe to open and to attach to an issue. Each box has a tooltip with its full name.

use std::collections::BTreeMap;

use nodenomad_net::wire::{Profile, ProfileStack};

/// Dimensions in pixels.
const WIDTH: f64 = 1600.0;
const ROW_HEIGHT: usize = 16;
const TITLE_HEIGHT: usize = 32;
const CHARACTER_WIDTH: f64 = 6.7;
/// Narrower boxes are omitted.
const BOX_WIDTH_MIN: f64 = 0.2;

/// A function as reached through one chain of callers.
#[derive(Default)]
struct Call<'a> {
    samples: u64,
    callees: BTreeMap<&'a str, Call<'a>>,
}

/// The number of samples in a profile.
pub fn samples(profile: &Profile) -> u64 {
    profile.stacks.iter().map(|stack| stack.samples).sum()
}

/// One line per stack: its functions, separated by semicolons, and the number of samples.
pub fn folded(profile: &Profile) -> String {
    let line = |stack: &ProfileStack| {
        // Array types contain semicolons.
        let names: Vec<String> = names(profile, stack).map(|name| name.replace(';', ",")).collect();
        format!("{} {}\n", names.join(";"), stack.samples)
    };
    profile.stacks.iter().map(line).collect()
}

/// Draws callers above their callees. The width of a box is its share of the samples.
pub fn svg(profile: &Profile, title: &str) -> String {
    let mut root = Call { samples: samples(profile), ..Call::default() };
    for stack in &profile.stacks {
        let mut call = &mut root;
        for name in names(profile, stack) {
            call = call.callees.entry(name).or_default();
            call.samples += stack.samples;
        }
    }
    let total = root.samples.max(1) as f64;
    let (mut boxes, mut rows, mut pending) = (String::new(), 0usize, vec![("all", &root, 0usize, 0u64)]);
    while let Some((name, call, row, mut before)) = pending.pop() {
        let share = call.samples as f64 / total;
        if share * WIDTH < BOX_WIDTH_MIN {
            continue;
        }
        boxes += &draw_box(name, call.samples, share, before as f64 / total * WIDTH, row);
        rows = rows.max(row + 1);
        for (name, callee) in &call.callees {
            pending.push((*name, callee, row + 1, before));
            before += callee.samples;
        }
    }
    let height = TITLE_HEIGHT + rows * ROW_HEIGHT;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"monospace\" \
         font-size=\"11\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n\
         <text x=\"3\" y=\"20\" font-size=\"15\">{}</text>\n{boxes}</svg>\n",
        escape(title)
    )
}

fn names<'a>(profile: &'a Profile, stack: &'a ProfileStack) -> impl Iterator<Item = &'a str> {
    stack
        .functions
        .iter()
        .map(|index| profile.functions.get(*index as usize).map_or("[unknown]", String::as_str))
}

fn draw_box(name: &str, samples: u64, share: f64, x: f64, row: usize) -> String {
    let (width, y) = (share * WIDTH, TITLE_HEIGHT + row * ROW_HEIGHT);
    // NodeNomad's own functions are orange and all others blue. The shade separates neighbors.
    let hue = if name.contains("nodenomad") { 28 } else { 205 };
    let lightness = 66 + crc32c::crc32c(name.as_bytes()) % 18;
    format!(
        "<g><title>{} ({samples} samples, {:.1}%)</title><rect x=\"{x:.1}\" y=\"{y}\" width=\"{width:.1}\" \
         height=\"{}\" fill=\"hsl({hue},80%,{lightness}%)\"/><text x=\"{:.1}\" y=\"{}\">{}</text></g>\n",
        escape(name),
        share * 100.0,
        ROW_HEIGHT - 1,
        x + 3.0,
        y + ROW_HEIGHT - 5,
        escape(&label(name, ((width - 3.0) / CHARACTER_WIDTH) as usize))
    )
}

/// Shortens a name from the left, because the end of a path says the most.
fn label(name: &str, columns: usize) -> String {
    match name.chars().count() {
        length if length <= columns => name.to_owned(),
        _ if columns < 4 => String::new(),
        length => std::iter::once('…').chain(name.chars().skip(length + 1 - columns)).collect(),
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn profile() -> Profile {
        let stack = |functions: &[u32], samples| ProfileStack { functions: functions.to_vec(), samples };
        let functions = ["main", "<&[u8; 4]>::read", "write"].map(str::to_owned).to_vec();
        Profile { functions, stacks: vec![stack(&[0, 2], 2), stack(&[0, 1], 1), stack(&[9], 1)], dropped: 0 }
    }

    #[test]
    fn boxes_are_as_wide_as_their_share_and_lie_under_their_callers() {
        let svg = svg(&profile(), "a < b");
        for expected in [
            r#"all (4 samples, 100.0%)</title><rect x="0.0" y="32" width="1600.0""#,
            r#"main (3 samples, 75.0%)</title><rect x="400.0" y="48" width="1200.0""#,
            r#"&lt;&amp;[u8; 4]&gt;::read (1 samples, 25.0%)</title><rect x="400.0" y="64" width="400.0""#,
            r#"write (2 samples, 50.0%)</title><rect x="800.0" y="64" width="800.0""#,
            "a &lt; b",
        ] {
            assert!(svg.contains(expected), "{expected} in {svg}");
        }
        assert_eq!([9, 5, 3].map(|columns| label("a::b::cde", columns)), ["a::b::cde", "…:cde", ""]);
    }

    #[test]
    fn folded_stacks_have_one_line_each() {
        assert_eq!(folded(&profile()), "main;write 2\nmain;<&[u8, 4]>::read 1\n[unknown] 1\n");
    }
}
