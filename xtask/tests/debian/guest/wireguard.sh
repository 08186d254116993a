# shellcheck shell=bash

# Requests the page of `shop-nginx` from a container on each node. The three nodes share this machine, so
# what passes between them is on its loopback interface.
check_wireguard() {
    local node
    check "each node uses the kernel's WireGuard" \
        prints '^kernel kernel kernel$' sh -c "synod network --output json | jq -r '.nodes[].path' | xargs"
    tcpdump --interface lo --packet-buffered -w calls.pcap 'udp portrange 2380-2382' 2>tcpdump.log &
    eventually grep -q listening tcpdump.log
    for node in $(synod network --output json | jq -r '.nodes[].node'); do
        check "a container on $node gets the shop's page" prints '<h1>Shop</h1>' \
            synod job run --like shop-nginx --where "node=$node" --command wget -qO- http://nginx/
    done
    kill -INT $!
    wait $!
    # The pings between the nodes are shorter.
    check "WireGuard has carried the pages" prints UDP tcpdump -nr calls.pcap 'greater 300'
    check "the capture shows no clear text" fails grep -aqE 'Shop|HTTP/1|SELECT' calls.pcap
}
