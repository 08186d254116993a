/** Shows charts. Version 1.1 reads a column whose migration nobody has run. */
public final class Charts {
    public static void main(String[] arguments) throws Exception {
        var columns = Kit.VERSION.equals("1.0") ? "total" : "total, currency";
        Kit.serve("/charts/", (method, id) -> Kit.query("SELECT " + columns + " FROM orders WHERE customer = ?", id));
    }
}
