//! Splits the input by line count, for inputs where each line names a unit of work, such as a file
//! or a setting.

use crate::input;
use crate::prepare::Refused;
use crate::program::Halt;
use synod_mapreduce::{Cause, MAPS_MAX, Packing, Piece, Source, Split};
use synod_s3::client::Buckets;

/// Returns the start offset of each batch of `lines` lines. Stops early if there are too many.
fn starts(whole: &Piece, lines: u32, buckets: Option<&Buckets>) -> Result<Vec<u64>, Refused> {
    let (mut starts, mut seen, mut begins) = (Vec::new(), 0_u64, true);
    let mut take = |text: &[u8]| {
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            if begins && seen % u64::from(lines) == 0 {
                let digits = line.iter().take_while(|byte| byte.is_ascii_digit());
                starts.push(digits.fold(0, |at, digit| at * 10 + u64::from(digit - b'0')));
            }
            begins = line.ends_with(b"\n");
            seen += u64::from(begins);
        }
        if starts.len() > MAPS_MAX { Err(Halt::Closed) } else { Ok(()) }
    };
    match input::read(std::slice::from_ref(whole), true, buckets, &|_| {}, &mut take) {
        Err(Halt::Cause(Cause::Final { error } | Cause::Other { error })) => {
            Err(Refused::Io(error))
        }
        _ => Ok(starts),
    }
}

/// Creates one split per `lines` lines of each file.
pub fn batches(
    sources: &[Source],
    lines: u32,
    buckets: Option<&Buckets>,
) -> Result<Vec<Split>, Refused> {
    let mut splits = Vec::new();
    for Source { path, bytes, tag } in sources {
        if Packing::of(path).is_some() {
            let why = "it is compressed, and cannot be cut at its lines; unpack it first";
            return Err(Refused::Input(format!("{path}: {why}")));
        }
        let whole = Piece { path: path.clone(), start: 0, end: *bytes, tag: tag.clone() };
        let starts = starts(&whole, lines, buckets)?;
        let ends = starts.iter().skip(1).chain([bytes]);
        let piece =
            |(start, end): (&u64, &u64)| Piece { start: *start, end: *end, ..whole.clone() };
        splits.extend(starts.iter().zip(ends).map(|range| Split(vec![piece(range)])));
        if splits.len() > MAPS_MAX {
            let why = format!(
                "a job has at most {MAPS_MAX} map tasks: give each more lines than {lines}"
            );
            return Err(Refused::Input(why));
        }
    }
    if splits.is_empty() {
        return Err(Refused::Input("the input has no lines, so there would be no map task".into()));
    }
    Ok(splits)
}
