cp "$WHEEL" .
## not run, cargo: cargo
## not run, docker: docker
## before: synod manual
needs man
export MANPAGER=head MANPATH=~/.local/share/man
