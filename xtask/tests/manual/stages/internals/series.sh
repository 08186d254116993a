## not run, hours: promtool
## not run, hours: synod series unpack
