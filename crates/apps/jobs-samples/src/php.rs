//! Reads the stack of a 64-bit PHP process from its memory. It reads no variable.

use crate::Frame;

/// The text before the version in PHP's binary.
const VERSION_PREFIX: &[u8] = b"X-Powered-By: PHP/";
const FRAMES_MAX: usize = 256;
const STRING_BYTES_MAX: u64 = 1_024;

// The offsets that all known versions share, each named after its structure and its field.
const EXECUTE_DATA_OPLINE: u64 = 0;
const EXECUTE_DATA_FUNC: u64 = 24;
const EXECUTE_DATA_PREVIOUS: u64 = 48;
const FUNCTION_NAME: u64 = 8;
const FUNCTION_SCOPE: u64 = 16;
const CLASS_NAME: u64 = 8;
const OP_LINE: u64 = 24;
const STRING_LENGTH: u64 = 16;
const STRING_BYTES: u64 = 24;
/// The first byte of a function that is built in.
const INTERNAL_FUNCTION: u8 = 1;

/// Another process's memory.
pub trait Memory {
    /// Fills `buffer`, or returns `None`.
    fn read(&self, address: u64, buffer: &mut [u8]) -> Option<()>;

    fn word(&self, base: u64, offset: u64) -> Option<u64> {
        let mut bytes = [0; 8];
        self.read(base.checked_add(offset)?, &mut bytes)?;
        Some(u64::from_ne_bytes(bytes))
    }
}

/// The offsets that differ between versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    /// Of `current_execute_data` in `zend_executor_globals`.
    current_frame: u64,
    /// Of `filename` in `zend_op_array`.
    filename: u64,
}

fn string(memory: &impl Memory, address: u64) -> Option<String> {
    if address == 0 {
        return Some(String::new());
    }

    let length = memory.word(address, STRING_LENGTH).filter(|bytes| *bytes <= STRING_BYTES_MAX)?;
    let mut bytes = vec![0; length as usize];
    memory.read(address.checked_add(STRING_BYTES)?, &mut bytes)?;

    // The name of an anonymous class goes on after a zero.
    Some(String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next()?).into_owned())
}

impl Layout {
    /// Returns the layout of the PHP in a binary, if its version is one whose headers were checked.
    pub fn of_binary(binary: &[u8]) -> Option<Layout> {
        let start = memchr::memmem::find(binary, VERSION_PREFIX)? + VERSION_PREFIX.len();
        let (current_frame, filename) = match binary[start..].first_chunk()? {
            b"7.4." => (488, 136),
            b"8.0." | b"8.1." => (488, 144),
            b"8.2." => (488, 152),
            b"8.5." => (512, 168),
            _ => return None,
        };
        Some(Layout { current_frame, filename })
    }

    /// Returns the frames, innermost first, given the address of `executor_globals`. The process runs
    /// on meanwhile, so a read can fail.
    pub fn stack(&self, memory: &impl Memory, globals: u64) -> Option<Vec<Frame>> {
        let mut frames = Vec::new();
        let mut frame = memory.word(globals, self.current_frame)?;

        for _ in 0..FRAMES_MAX {
            if frame == 0 {
                break;
            }

            let function = memory.word(frame, EXECUTE_DATA_FUNC)?;
            if function != 0 {
                frames.push(self.frame(memory, frame, function)?);
            }
            frame = memory.word(frame, EXECUTE_DATA_PREVIOUS)?;
        }
        Some(frames)
    }

    fn frame(&self, memory: &impl Memory, frame: u64, function: u64) -> Option<Frame> {
        let mut name = string(memory, memory.word(function, FUNCTION_NAME)?)?;
        let class = memory.word(function, FUNCTION_SCOPE)?;
        if name.is_empty() {
            name = "<main>".to_owned();
        } else if class != 0 {
            let class = string(memory, memory.word(class, CLASS_NAME)?)?;
            name = format!("{}::{name}", class.rsplit('\\').next()?);
        }

        if memory.word(function, 0)?.to_ne_bytes()[0] == INTERNAL_FUNCTION {
            return Some(Frame::php(&name, "", 0));
        }

        let path = string(memory, memory.word(function, self.filename)?)?;
        let operation = memory.word(frame, EXECUTE_DATA_OPLINE)?;
        let line = memory.word(operation, OP_LINE).map_or(0, |word| word as u32);
        Some(Frame::php(&name, &path, line))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Memory in which every pointer leads back to the same place.
    struct Cycle;

    impl Memory for Cycle {
        fn read(&self, _: u64, buffer: &mut [u8]) -> Option<()> {
            buffer.fill(0);
            buffer[0] = 8;
            Some(())
        }
    }

    #[test]
    fn unknown_versions_have_no_layout_and_cycles_end() {
        assert_eq!(Layout::of_binary(b"..X-Powered-By: PHP/8.20.1"), None);

        let layout = Layout::of_binary(b"..X-Powered-By: PHP/8.2.7").unwrap();
        assert_eq!(layout.stack(&Cycle, 8).unwrap().len(), FRAMES_MAX);
    }
}
