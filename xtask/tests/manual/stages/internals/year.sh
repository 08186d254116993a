## elsewhere year: cargo xtask year
