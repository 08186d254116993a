/** Shows and pays orders. */
public final class Orders {
    public static void main(String[] arguments) throws Exception {
        Kit.serve("/orders/", (method, id) -> method.equals("POST")
            ? Kit.query("UPDATE orders SET status = 'paid' WHERE id = ? RETURNING status", id)
            : Kit.query("SELECT status FROM orders WHERE id = ?", id));
    }
}
