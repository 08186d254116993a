<?php
// Waits in a known method.

class Cart
{
    public function total(): void
    {
        sleep(900);
    }
}

(new Cart())->total();
