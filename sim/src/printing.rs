//! Replaces the printing macros of the standard library, which panic when a reader such as `head` closes the pipe.

macro_rules! print {
    ($($text:tt)*) => {
        if let Err(error) = std::io::Write::write_fmt(&mut std::io::stdout(), format_args!($($text)*))
            && error.kind() != std::io::ErrorKind::BrokenPipe
        {
            eprintln!("error: cannot write the output: {error}");
            std::process::exit(2);
        }
    };
}

macro_rules! println {
    () => { print!("\n") };
    ($($text:tt)*) => { print!("{}\n", format_args!($($text)*)) };
}

macro_rules! eprintln {
    ($($text:tt)*) => {
        drop(std::io::Write::write_fmt(&mut std::io::stderr(), format_args!("{}\n", format_args!($($text)*))))
    };
}
