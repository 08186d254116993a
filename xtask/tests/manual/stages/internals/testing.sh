## not run, internet: pytest
