## not run, hours: pytest
